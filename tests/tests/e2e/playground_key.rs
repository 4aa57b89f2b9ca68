//! The playground's key for the secrets of MQ users.

use flotilla_client::mq::key_file;
use flotilla_harness::playground::{Kv, Playground};
use flotilla_harness::wait;
use std::fs;
use std::path::Path;
use std::time::Duration;

fn start(dir: &Path, flags: &[&str]) -> Playground {
    Playground::start(dir, &[&["--stores", "1", "--regions", "1"], flags].concat())
}

fn stop(mut playground: Playground) {
    assert!(!playground.lines().iter().any(|line| line.starts_with("exited ")));
    assert!(playground.process().terminate().success());
}

/// Repeats a command until its result is the wanted one: a new cluster needs a moment to raise its
/// feature level, and a store reads its key file again at most once per second.
fn kv_until(playground: &Playground, words: &[&str], wanted: impl Fn(&Kv) -> bool) {
    let attempt = || {
        let said = playground.kv(words);
        wait::require(wanted(&said), format!("{words:?}: {said:?}"))
    };
    wait::until(Duration::from_secs(60), attempt).unwrap();
}

/// Runs `kv mq COMMAND billing` with the secret in `root`.
fn with_secret(
    playground: &Playground,
    root: &Path,
    command: &[&str],
    wanted: impl Fn(&Kv) -> bool,
) {
    let secret = root.join("secret.txt");
    fs::write(&secret, "test-only").unwrap();
    let rest = ["billing", "--timeout", "2s", "--secret-file", secret.to_str().unwrap()];
    kv_until(playground, &[&["mq"], command, &rest].concat(), wanted);
}

fn succeeds(said: &Kv) -> bool {
    said.code == 0
}

/// The secret cannot be checked or replaced until the missing key is appended to the key file.
fn secret_needs_key(playground: &Playground, root: &Path, dir: &Path, key: &Path) {
    let id = key_file::read(key).unwrap().remove(0).id;
    let names_key = |said: &Kv| said.code != 0 && said.err.contains(&id);
    with_secret(playground, root, &["check"], names_key);
    with_secret(playground, root, &["user", "put"], names_key);
    let own = dir.join("secrets.key");
    fs::write(&own, [fs::read(&own).unwrap(), fs::read(key).unwrap()].concat()).unwrap();
    with_secret(playground, root, &["check"], succeeds);
}

#[test]
fn secrets_work_without_setup_and_survive_a_restart_and_a_backup() {
    let root = tempfile::tempdir().unwrap();
    let (root, first, second) = (root.path(), root.path().join("a"), root.path().join("b"));
    let playground = start(&first, &[]);
    with_secret(&playground, root, &["user", "put"], succeeds);
    let key = fs::read(first.join("secrets.key")).unwrap();
    stop(playground);

    let playground = start(&first, &[]);
    assert_eq!(fs::read(first.join("secrets.key")).unwrap(), key);
    with_secret(&playground, root, &["check"], succeeds);
    let backup = root.join("backup").display().to_string();
    kv_until(&playground, &["dump", "--file", &backup], succeeds);
    stop(playground);

    // The second playground has another key, and must still start after it has loaded the backup.
    let playground = start(&second, &[]);
    kv_until(&playground, &["load", &backup, "--with-users"], succeeds);
    stop(playground);
    let playground = start(&second, &[]);
    secret_needs_key(&playground, root, &second, &first.join("secrets.key"));
    stop(playground);
}

#[test]
fn the_key_of_the_user_wins_and_a_start_without_it_loses_nothing() {
    let root = tempfile::tempdir().unwrap();
    let (root, dir, key) = (root.path(), root.path().join("data"), root.path().join("mine.key"));
    key_file::add_key(&key).unwrap();
    let config = root.join("store.toml");
    fs::write(&config, format!("[mq]\nsecrets_key_file = {key:?}")).unwrap();

    let playground = start(&dir, &["--config", config.to_str().unwrap()]);
    with_secret(&playground, root, &["user", "put"], succeeds);
    stop(playground);
    let playground = start(&dir, &["--secrets-key-file", key.to_str().unwrap()]);
    with_secret(&playground, root, &["check"], succeeds);
    stop(playground);
    // Version 0.2 leaves the same: secrets under the user's key, and no key in the directory.
    assert!(!dir.join("secrets.key").exists());

    let playground = start(&dir, &[]);
    secret_needs_key(&playground, root, &dir, &key);
    stop(playground);
}
