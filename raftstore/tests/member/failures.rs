//! Commands that a member cannot apply, panics, and a failing disk.

use crate::cluster::{Cluster, Command, Sum, WAIT_MAX};
use flotilla_raftstore::member::{Error, Event, Machine, Member};
use serde::{Deserialize, Serialize};
use std::sync::mpsc::channel;
use tokio::time::timeout;

/// An earlier version of [`Sum`], which knows one command.
#[derive(Default, Serialize, Deserialize)]
struct OldSum(u64);

#[derive(Serialize, Deserialize)]
enum OldCommand {
    Add(u64),
}

impl Machine for OldSum {
    type Command = OldCommand;
    type Answer = u64;

    fn apply(&mut self, OldCommand::Add(step): OldCommand) -> u64 {
        self.0 += step;
        self.0
    }
}

/// LogCabin issue 125.
#[tokio::test]
async fn an_unknown_command_stops_one_replica_until_its_program_is_upgraded() {
    let mut cluster = Cluster::start(3).await;
    cluster.members[&1].create_group(2).await.unwrap();
    cluster.stop_one(3).await;
    let (sender, events) = channel();
    let callback = move |event| {
        if let Event::ReplicaStopped { group, reason, .. } = event {
            sender.send((group, reason)).unwrap();
        }
    };
    let old = Member::<OldSum>::start_with(cluster.settings[&3].clone(), callback).await.unwrap();
    assert_eq!(old.group(1).write(OldCommand::Add(1)).await, Ok(1));
    assert_eq!(cluster.members[&1].group(1).write(Command::Text("new".into())).await, Ok(4));

    let (group, reason) = events.recv_timeout(WAIT_MAX).unwrap();
    assert!(
        group == 1 && reason.contains("cannot decode a command: unknown variant `Text`"),
        "{reason}"
    );
    assert!(matches!(old.group(1).read(|sum| sum.0).await, Err(Error::ReplicaStopped(_))));
    assert!(matches!(old.group(1).write(OldCommand::Add(1)).await, Err(Error::ReplicaStopped(_))));
    assert_eq!(old.group(2).write(OldCommand::Add(7)).await, Ok(7));
    assert_eq!(cluster.add_at(2, 1, 1).await, 5);
    old.stop().await.unwrap();
    cluster.start_one(3).await;
    assert_eq!(cluster.sum_at(3, 1).await, 5);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_panic_of_apply_stops_its_replica_and_is_a_value() {
    let mut cluster = Cluster::start(1).await;
    let group = cluster.members[&1].create_group(2).await.unwrap();
    assert_eq!(group.write(Command::Add(3)).await, Ok(3));
    let has_cause = |why: &str| why.contains("apply panicked: the sum is 3");
    assert!(
        matches!(group.write(Command::Panic).await, Err(Error::Unknown(why)) if has_cause(&why))
    );
    assert!(matches!(group.read(|_| ()).await, Err(Error::ReplicaStopped(why)) if has_cause(&why)));
    assert_eq!(cluster.add_at(1, 1, 1).await, 1);
    cluster.stop_all().await;
}

#[tokio::test]
async fn a_panic_of_the_callback_stops_the_member_and_is_a_value() {
    let cluster = Cluster::plan(1);
    let started = Member::<Sum>::start_with(cluster.settings[&1].clone(), |_| panic!("no")).await;
    // The first event can come before the start has ended.
    let reason = match started {
        Ok(member) => {
            timeout(WAIT_MAX, member.stopping()).await.unwrap();
            member.stop().await.unwrap_err()
        }
        Err(error) => error,
    };
    assert_eq!(reason, Error::Failed("the callback panicked: no".to_owned()));
}

#[tokio::test]
async fn a_failed_write_to_the_disk_stops_the_member_and_loses_nothing() {
    let mut cluster = Cluster::start(1).await;
    let member = cluster.members[&1].clone();
    // The state is written under this name first.
    let obstacle = cluster.settings[&1].dir.join("state/group-2.new");
    std::fs::create_dir(&obstacle).unwrap();
    let group = member.create_group(2).await.unwrap();
    let written = group.write(Command::Add(4)).await;
    let reason = timeout(WAIT_MAX, member.stopping()).await.unwrap();
    assert!(matches!(&reason, Error::Failed(why) if why.contains("save the state of group 2")));
    assert_eq!(group.write(Command::Add(1)).await, Err(reason.clone()));
    assert_eq!(member.stop().await, Err(reason));
    std::fs::remove_dir(obstacle).unwrap();
    cluster.start_one(1).await;
    let sum = cluster.sum_at(1, 2).await;
    assert!(sum == 4 || (sum == 0 && written.is_err()), "{sum} after {written:?}");
    cluster.stop_all().await;
}
