//! The commit log: starts three processes, kills the leader, restarts all.

use super::WAIT_MAX;
use flotilla_harness::process::{Process, command, free_ports, run_within};
use flotilla_harness::wait;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Output;
use std::time::Duration;

const EXAMPLE: &str = "examples/commit_log";
const MEMBERS: u16 = 3;

/// Three processes of the example. Their member numbers start at 1.
struct Service {
    members: Vec<Process>,
    base_port: u16,
    // The last field, so that the processes end before their folder is removed.
    dir: tempfile::TempDir,
}

impl Service {
    fn start() -> Service {
        let dir = tempfile::Builder::new().prefix("flotilla-test-").tempdir().expect("a folder");
        let base_port = free_ports(2 * MEMBERS);
        let mut service = Service { members: Vec::new(), base_port, dir };
        for id in 1..=MEMBERS {
            service.members.push(service.process(id, true));
            service.members.last_mut().expect("pushed").start();
        }
        service
    }

    fn process(&self, id: u16, create: bool) -> Process {
        let addresses = |first: u16| {
            Vec::from_iter((first..first + MEMBERS).map(|port| format!("127.0.0.1:{port}")))
                .join(",")
        };
        let mut args = vec![
            format!("--raft={}", addresses(self.base_port)),
            format!("--service={}", addresses(self.base_port + MEMBERS)),
            format!("--id={id}"),
            format!("--dir={}", self.dir.path().join(format!("member-{id}")).display()),
        ];
        args.extend(create.then(|| "--create".to_owned()));
        let log = self.dir.path().join(format!("member-{id}.log"));
        Process::new(&format!("member {id}"), EXAMPLE, args, log)
    }

    fn kill(&mut self, id: u16) {
        println!("kill -9 of member {id}");
        self.members[usize::from(id) - 1].kill();
    }

    /// Restarts a member from its folder. Kills it first if it is running.
    fn restart(&mut self, id: u16) {
        println!("member {id} starts again");
        self.members[usize::from(id) - 1].kill();
        let mut process = self.process(id, false);
        process.start();
        self.members[usize::from(id) - 1] = process;
    }

    /// A member's answer to a line, if it answers.
    fn ask(&self, id: u16, line: &str) -> Option<String> {
        let port = self.base_port + MEMBERS + id - 1;
        let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
        stream.write_all(format!("{line}\n").as_bytes()).ok()?;
        let mut lines = BufReader::new(stream).lines();
        let first = lines.next()?.ok()?;
        let more = match (line.starts_with("read "), first.strip_prefix("ok ")) {
            (true, Some(count)) => count.parse().expect("a count"),
            _ => 0,
        };
        let answer: Vec<String> =
            std::iter::once(first).chain(lines.take(more).map_while(Result::ok)).collect();
        Some(answer.join("\n"))
    }

    /// Asks any member, then the leader that it names, until one accepts the request.
    fn ask_leader(&self, line: &str) -> (u16, String) {
        let mut id = 1;
        retry_until_some(|| {
            let answer = self.ask(id, line);
            let named = answer.as_deref().and_then(|answer| answer.strip_prefix("redirect "));
            let Some(address) = named else {
                let done = answer.filter(|answer| answer.starts_with("ok")).map(|a| (id, a));
                id = id % MEMBERS + 1;
                return done;
            };
            let port: u16 = address.rsplit(':').next().and_then(|p| p.parse().ok()).expect(address);
            id = port - self.base_port - MEMBERS + 1;
            self.ask(id, line).filter(|answer| answer.starts_with("ok")).map(|answer| (id, answer))
        })
    }

    /// As [`Self::ask_leader`], but prints the exchange and returns only the answer.
    fn show(&self, line: &str) -> String {
        let (id, answer) = self.ask_leader(line);
        println!("member {id}: {line} -> {answer}");
        answer
    }

    /// Waits until a member gives this answer.
    fn wait(&self, id: u16, line: &str, expected: &str) {
        let answered = || {
            let answer = self.ask(id, line);
            wait::require(
                answer.as_deref() == Some(expected),
                format!("member {id}: {line}: {answer:?}"),
            )
        };
        wait::until(WAIT_MAX, answered).expect(expected);
        println!("member {id}: {line} -> {expected}");
    }

    fn others(&self, id: u16) -> impl Iterator<Item = u16> + use<> {
        (1..=MEMBERS).filter(move |other| *other != id)
    }
}

#[track_caller]
fn retry_until_some<T>(attempt: impl FnMut() -> Option<T>) -> T {
    wait::until(WAIT_MAX, attempt).unwrap()
}

#[test]
fn the_commit_log_is_its_own_data_on_every_member() {
    let mut service = Service::start();
    let append = |service: &Service, numbers: std::ops::Range<u64>| {
        for number in numbers {
            let topic = if number.is_multiple_of(3) { "orders" } else { "payments" };
            let answer = service.show(&format!("append {topic} record {number}"));
            assert_eq!(answer, format!("ok {number}"));
        }
    };
    append(&service, 0..20);
    let check = |service: &Service, end: u64| {
        let all: Vec<String> = (0..end).step_by(3).map(|number| number.to_string()).collect();
        let orders = format!("ok {}", all.join(" "));
        for id in 1..=MEMBERS {
            service.wait(id, "queue orders", &orders);
            service.wait(id, "get 3", "ok orders record 3");
            service.wait(id, "read 4 2", "ok 2\npayments record 4\npayments record 5");
            service.wait(id, "rebuild", &format!("ok {end} records"));
        }
    };
    check(&service, 20);
    assert_eq!(service.show("end"), "ok 20");

    let (master, _) = service.ask_leader("end");
    let role = |service: &Service, id| service.ask(id, "role").expect("it runs");
    assert!(role(&service, master).starts_with("ok master in term "));
    for id in service.others(master) {
        let slave = format!("ok slave of {master} in term ");
        retry_until_some(|| role(&service, id).starts_with(&slave).then_some(()));
    }
    service.kill(master);
    append(&service, 20..30);
    let (next, _) = service.ask_leader("end");
    assert!(role(&service, next).starts_with("ok master in term "));
    service.restart(master);
    let slave = format!("ok slave of {next} in term ");
    retry_until_some(|| service.ask(master, "role").filter(|role| role.starts_with(&slave)));
    check(&service, 30);

    assert_eq!(service.show("trim 12"), "ok 12");
    for id in 1..=MEMBERS {
        service.wait(id, "get 11", "error record 11: from 12 to before 30 are here");
        service.wait(id, "get 12", "ok orders record 12");
        service.restart(id);
        service.wait(id, "rebuild", "ok 18 records");
    }
}

#[test]
fn wrong_arguments_are_explained() {
    let (dir, port) = (tempfile::tempdir().expect("a folder"), free_ports(2));
    for (args, expected) in [
        (&["--id", "1"][..], "add --create"),
        (&["--id", "9", "--create"], "--id 9: no address has this number"),
        (&["--id", "1", "--raft", "here"], "'here'"),
    ] {
        let mut command = command(EXAMPLE);
        command
            .arg(format!("--raft=127.0.0.1:{port}"))
            .arg(format!("--service=127.0.0.1:{}", port + 1));
        command.arg("--dir").arg(dir.path()).args(args);
        let Output { status, stderr, .. } = run_within(command, Duration::from_secs(30));
        let said = String::from_utf8_lossy(&stderr);
        assert!(status.code() == Some(2) && said.contains(expected), "{args:?}: {said}");
    }
}
