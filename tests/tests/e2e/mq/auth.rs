//! Users, rules, secrets and their keys, through the API and `kv mq`.

use super::harness::{PATIENCE, eventually, mq_from, peers_with_key};
use flotilla_client::mq::{ErrorKind, MqClient, key_file, pb};
use flotilla_harness::cluster::Cluster;
use flotilla_harness::process::{Process, command, free_address, free_ports, run_within};
use flotilla_harness::{http, wait};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub fn user(name: &str, secret: &str) -> pb::UserChange {
    pb::UserChange { access_key: name.into(), secret: Some(secret.into()), ..Default::default() }
}

pub fn login(name: &str, secret: &str) -> pb::CheckAccessRequest {
    let (access_key, secret) = (name.into(), Some(secret.into()));
    pb::CheckAccessRequest { access_key, secret, ..Default::default() }
}

/// One peer, and the folder in which commands run.
struct Site<'a> {
    peers: Cluster,
    mq: MqClient,
    dir: &'a Path,
}

impl Site<'_> {
    /// Runs a command, which must end with `code` and say `expected`; returns all that it said.
    #[track_caller]
    fn run(&self, program: &str, words: &str, code: i32, expected: &str) -> String {
        let mut command = command(program);
        command.current_dir(self.dir).args(words.split(' '));
        command.args(["--placement", &self.peers.store_address(0)]);
        let output = run_within(command, PATIENCE);
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(code) && said.contains(expected), "{words}: {said}");
        said
    }

    #[track_caller]
    fn kv(&self, words: &str, code: i32, expected: &str) -> String {
        self.run("kv", &format!("{words} --timeout 40s"), code, expected)
    }

    async fn reason(&self, request: pb::CheckAccessRequest) -> String {
        self.mq.check_access(request).await.unwrap().reason
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_are_checked_and_their_secrets_stay_hidden() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("secrets.key");
    let first_key = key_file::add_key(&key).unwrap();
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o077, 0);
    let peers = peers_with_key(1, &key).await;
    let mut site = Site { mq: mq_from(&peers, 0), peers, dir: dir.path() };
    commands_manage_a_user(&site).await;
    tokio::join!(
        the_closest_rule_decides(&site),
        signatures_are_verified_and_secrets_bound_to_their_records(&site),
        a_late_repeat_undoes_nothing(&site),
    );
    an_import_leaves_no_password_to_read(&site).await;
    only_an_unreadable_key_file_ends_the_start(&site, &first_key);
    after_a_rotation_the_old_key_can_go(&mut site, &first_key).await;
    the_accounts_of_plain_acl_keep_their_permissions(&site).await;
}

async fn commands_manage_a_user(site: &Site<'_>) {
    fs::write(site.dir.join("secret"), "\u{feff}test-only-1\r\n").unwrap();
    for (words, code, expected) in [
        ("user put a/b", 1, "needs a secret"),
        ("user put a/b --secret-file -", 2, "1 to 1024 bytes"),
        ("user put a/b --secret-file secret", 0, "written"),
        ("check a/b --secret-file secret", 0, "allowed"),
        ("check a/b --secret-file secret --tenant other", 3, "unknown user"),
        ("rule put a/b Queue:x Pub", 2, "Topic, Group"),
        ("rule put a/b Topic:*x Pub", 2, "only at the end"),
        ("rule put a/b Topic:x Send", 2, "\"Send\""),
        ("rule put a/b Topic:x Pub --sources 10.0.0.0/33", 2, "IP address"),
        ("rule put a/b topic:x* sub,pub", 0, ""),
        ("rule list a/b", 0, "Pub,Sub"),
        ("check a/b Topic:xy Pub --linearizable", 0, "allowed: rule Topic:x*"),
        ("rule delete a/b Topic:x", 1, "no such rule"),
        ("rule delete a/b TOPIC:x*", 0, ""),
        ("check a/b Topic:xy Pub", 3, "no rule"),
        ("check a/b Topic: Get", 3, "no rule"),
        ("user put a/b --disabled true --super-user true", 0, ""),
        ("check a/b Topic:xy Pub", 3, "disabled"),
        ("user delete a", 1, "no user"),
    ] {
        site.kv(&format!("mq {words}"), code, expected);
    }
    assert_eq!(site.reason(login("a/b", "test-only-1")).await, "disabled");
    assert_eq!(site.reason(login("a/b", "")).await, "wrong_secret");
    let unproven = pb::CheckAccessRequest { secret: None, ..login("a/b", "") };
    assert_eq!(site.mq.check_access(unproven).await.unwrap_err().kind, ErrorKind::Invalid);
}

async fn the_closest_rule_decides(site: &Site<'_>) {
    let rule = |resource: &str, action: &str, sources: &[&str], deny| pb::AccessRule {
        resource: resource.into(),
        actions: vec![action.into()],
        sources: sources.iter().map(ToString::to_string).collect(),
        deny,
        fallback: false,
    };
    let put_rules = vec![
        rule("*", "Pub", &[], false),
        rule("Topic:*", "Pub", &[], true),
        rule("Topic:a*", "All", &[], false),
        rule("Topic:ab*", "Pub", &["10.1.0.0/16"], true),
        rule("Topic:ab", "Pub", &["10.1.0.1", "fd00::/8"], false),
        pb::AccessRule { fallback: true, ..rule("Topic:z", "All", &[], false) },
    ];
    site.mq.apply_user_changes(vec![pb::UserChange { put_rules, ..user("r", "s") }]).await.unwrap();
    for (resource, action, source, expected) in [
        ("Group:a", "Pub", "", (true, "*")),
        ("Group:a", "Any", "", (true, "*")),
        ("Group:a", "Sub", "", (false, "")),
        ("Topic:z", "Pub", "", (false, "Topic:*")),
        ("Topic:z", "Sub", "", (true, "Topic:z")),
        ("Topic:ab", "Pub", "10.2.0.1", (true, "Topic:a*")),
        ("Topic:ab", "Pub", "::ffff:10.1.0.2", (false, "Topic:ab*")),
        ("Topic:ab", "Pub", "", (false, "Topic:ab*")),
        ("Topic:ab", "Pub", "10.1.0.1:4711", (true, "Topic:ab")),
        ("Topic:ab", "Pub", "fd00::1", (true, "Topic:ab")),
    ] {
        let (resource, actions, source) = (resource.into(), vec![action.into()], source.into());
        let request = pb::CheckAccessRequest { resource, actions, source, ..login("r", "s") };
        let decision = site.mq.check_access(request.clone()).await.unwrap();
        let rule = decision.rule.unwrap_or_default().resource;
        assert_eq!((decision.allowed, rule.as_str()), expected, "{request:?}");
    }
}

async fn signatures_are_verified_and_secrets_bound_to_their_records(site: &Site<'_>) {
    site.mq.apply_user_changes(vec![user("signer", "Jefe")]).await.unwrap();
    // The second test case of RFC 2202.
    let (content, signature) = ("what do ya want for nothing?", "7/zfauXrL6LSdBbV8YTfnCWafHk=");
    let signed = |content: &str, signature: &str| pb::CheckAccessRequest {
        access_key: "signer".into(),
        content: content.into(),
        signature: Some(signature.into()),
        ..Default::default()
    };
    assert_eq!(site.reason(signed(content, signature)).await, "authenticated");
    for wrong in [signed("other", signature), signed(content, &signature[..8]), signed(content, "")]
    {
        assert_eq!(site.reason(wrong).await, "wrong_secret");
    }

    let kv = site.peers.client().await.with_timeout(PATIENCE);
    let record = kv.get_record("/mq-auth/user/default/signer").await.unwrap().unwrap();
    kv.put("/mq-auth/user/default/copy", record.value).await.unwrap();
    let refusal = async || site.mq.check_access(login("copy", "Jefe")).await.err();
    assert!(eventually("a refusal", refusal).await.message.contains("does not decrypt"));
    kv.delete("/mq-auth/user/default/copy").await.unwrap();
}

async fn a_late_repeat_undoes_nothing(site: &Site<'_>) {
    let create = user("late", "s");
    let delete = pb::UserChange { secret: None, delete: true, ..create.clone() };
    for (call_id, change, exists) in [
        (1, &create, true),
        (2, &delete, false),
        (1, &create, false),
        (3, &create, true),
        (2, &delete, true),
    ] {
        let changes = vec![change.clone()];
        site.mq
            .change_users(pb::ChangeUsersRequest { call_id, changes, only_add: false })
            .await
            .unwrap();
        assert_eq!(site.mq.check_access(login("late", "s")).await.unwrap().allowed, exists);
    }
}

async fn an_import_leaves_no_password_to_read(site: &Site<'_>) {
    fs::create_dir(site.dir.join("config")).unwrap();
    for name in ["users.json", "users.json.bak", "acls.json"] {
        let demo = Path::new("../demo/rocketmq").join(name.trim_end_matches(".bak"));
        fs::copy(demo, site.dir.join("config").join(name)).unwrap();
    }
    site.kv("import rocketmq config", 0, "no password is stored");
    assert!(!site.kv("dump", 0, "svc-audit-25").contains("test-only"));
    // As version 0.5 has stored it.
    site.kv(r#"put /mq/default/user/svc-audit-25/default {"password":"test-only"}"#, 0, "");
    fs::write(site.dir.join("users.json"), "[]").unwrap();
    site.kv("mq user import . --remove-plain", 3, "would lose user");
    site.kv("mq user import config --cluster default --remove-plain", 0, "imported 50 users");
    assert_eq!(site.reason(login("svc-audit-25", "test-only-d8d2b242")).await, "authenticated");
    site.kv("mq check svc-audit-25 Topic:inventory-eu Pub", 0, "allowed");
    site.kv("mq check svc-cart-05 Group:GID_cart_sync Sub --source 172.16.8.9", 3, "denied: rule");
    site.kv("mq check ops-admin-1 Cluster:c Update", 0, "super user");
    for words in ["dump", "scan /", "mq user list --json"] {
        assert!(!site.kv(words, 0, "svc-audit-25").contains("test-only"), "{words}");
    }
    assert!(!site.peers.process(0).log().contains("test-only"));

    // Old files undo no later change, unless they are meant to.
    site.kv("mq user import config", 0, "imported 50 users");
    let disabled = pb::UserChange { secret: None, disabled: Some(true), ..user("ops-admin-1", "") };
    let deleted = pb::UserChange { secret: None, delete: true, ..user("ops-admin-2", "") };
    let changes = vec![user("svc-audit-25", "rotated"), disabled, deleted];
    site.mq.apply_user_changes(changes).await.unwrap();
    let refusal = site.kv("mq user import config", 3, "3 users");
    for reason in
        ["\"ops-admin-1\" (other rules", "\"ops-admin-2\" (deleted", "25\" (other password"]
    {
        assert!(refusal.contains(reason), "{refusal}");
    }
    site.kv(r#"put /mq/default/user/ops-admin-2/default {"password":"test-only"}"#, 0, "");
    site.kv("mq user remove-plain", 3, "users.json");
    site.kv("mq user remove-plain --force", 0, "plain records of queue cluster default");
    assert!(!site.kv("dump", 0, "svc-audit-25").contains("test-only"));
    site.kv("mq user get ops-admin-2", 1, "");
    assert_eq!(site.reason(login("svc-audit-25", "rotated")).await, "authenticated");
    site.kv("mq user import config --force", 0, "imported 50 users");
    assert_eq!(site.reason(login("svc-audit-25", "test-only-d8d2b242")).await, "authenticated");
}

async fn the_accounts_of_plain_acl_keep_their_permissions(site: &Site<'_>) {
    let file = "
globalWhiteRemoteAddresses: [10.10.103.*]
accounts:
  - accessKey: legacy
    secretKey: 12345678
    whiteRemoteAddress:
    defaultTopicPerm: SUB
    defaultGroupPerm: DENY
    topicPerms: [in=PUB, both=PUB|SUB, closed=DENY, '%RETRY%old=SUB']
    groupPerms:
      - g = SUB
  - {accessKey: legacy-admin, secretKey: hidden-2, whiteRemoteAddress: 192.168.1.*, admin: true}
  - {accessKey: legacy-empty, secretKey: hidden-3, defaultTopicPerm: '', topicPerms: }
";
    fs::write(site.dir.join("acl.yml"), file).unwrap();
    let said = site.kv("mq user import acl.yml", 0, "imported 3 users");
    assert!(said.contains("10.10.103.*") && said.contains("192.168.1.*"), "{said}");
    for (resource, action, allowed) in [
        ("Topic:in", "Pub", true),
        ("Topic:in", "Sub", false),
        ("Topic:both", "Sub", true),
        ("Topic:closed", "Sub", false),
        ("Topic:other", "Sub", true),
        ("Topic:other", "Pub", false),
        ("Topic:RMQ_SYS_TRACE_TOPIC", "Pub", true),
        ("Group:g", "Sub", true),
        ("Group:old", "Sub", true),
        ("Group:other", "Sub", false),
    ] {
        let (resource, actions) = (resource.to_owned(), vec![action.to_owned()]);
        let request = pb::CheckAccessRequest { resource, actions, ..login("legacy", "12345678") };
        let decision = site.mq.check_access(request.clone()).await.unwrap();
        assert_eq!(decision.allowed, allowed, "{request:?}");
    }
    site.kv("mq check legacy-admin Cluster:c Update", 0, "super user");
}

fn only_an_unreadable_key_file_ends_the_start(site: &Site<'_>, id: &str) {
    let start = || format!("--addr 127.0.0.1:{} --secrets-key-file odd.key", free_ports(1));
    site.run("mqgate", &start(), 2, "kv mq key add");
    let zeros = "A".repeat(43);
    for (contents, code, expected) in [
        (Vec::new(), 2, "no key"),
        (b"\xff\xfek\0".to_vec(), 2, "UTF-8"),
        (format!("# cut off\n{id} {zeros}").into(), 2, "line 2"),
    ] {
        fs::write(site.dir.join("odd.key"), contents).unwrap();
        assert!(!site.run("mqgate", &start(), code, expected).contains(&zeros));
    }
    for (name, expected) in [("key-other", id), (id, "does not decrypt")] {
        let (file, address) = (site.dir.join("odd.key"), free_address());
        fs::write(&file, format!("{name} {zeros}=")).unwrap();
        let flags = vec![
            format!("--placement={}", site.peers.store_address(0)),
            format!("--addr={address}"),
            format!("--secrets-key-file={}", file.display()),
        ];
        let mut gate = Process::new("gate", "mqgate", flags, site.dir.join(format!("{name}.log")));
        gate.start();
        wait::until(PATIENCE, || gate.log().contains(expected)).unwrap();
        wait::until(PATIENCE, || matches!(http::get(&address, "/readyz"), Ok((200, _)))).unwrap();
        assert!(!gate.log().contains(&zeros));
    }
}

async fn after_a_rotation_the_old_key_can_go(site: &mut Site<'_>, old: &str) {
    let several_pages = (0..300).map(|n| user(&format!("u{n}"), "s")).collect();
    site.mq.apply_user_changes(several_pages).await.unwrap();
    let new = site.kv("mq key add secrets.key", 0, "key-").trim().to_owned();
    site.kv(&format!("mq key rotate {new}"), 0, "all 354 secrets");
    assert_eq!(site.kv("mq user list", 0, "").matches(&new).count(), 354);
    site.kv(&format!("mq key rotate {old}"), 3, "add a new key");

    let file = site.dir.join("secrets.key");
    let keys = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("\u{feff}{}\r\n", keys.lines().last().unwrap())).unwrap();
    site.peers.kill_store(0);
    site.peers.start_store(0);
    assert_eq!(site.reason(login("u99", "s")).await, "authenticated");
}
