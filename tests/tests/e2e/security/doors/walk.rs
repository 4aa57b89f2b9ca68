//! Calls every gRPC method, HTTP route and RocketMQ request code with each kind of caller.

use super::cluster::{Site, WAIT_MAX, http, send};
use super::table::{methods, pages};
use flotilla_client::Channel;
use flotilla_client::auth::AuthMode;
use flotilla_client::{Credentials, was_not_accepted};
use flotilla_mq::ROCKETMQ_ROLES;
use flotilla_mq::remoting::{Command, Connection, code};
use flotilla_server::access::{Role, role_of, table};
use futures::future::join_all;
use std::collections::BTreeSet;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Code, Status};

use Role::{
    Admin, Anybody, Backup, KeyGroups, Keys, Monitor, MqAdmin, MqBroker, MqClient, MqRead,
    MqSecrets, MqUsers, Node, Oxia, User,
};

struct Caller {
    name: &'static str,
    credentials: Credentials,
    /// All roles that it has.
    roles: Vec<Role>,
}

/// For each role there is a caller with that role and no higher one.
async fn callers(peers: &Site) -> Vec<Caller> {
    const ALL: &[Role] = &[
        Monitor, MqRead, MqClient, MqBroker, MqAdmin, MqUsers, MqSecrets, Oxia, KeyGroups, Backup,
        Admin,
    ];
    let users: [(_, _, &[Role]); 10] = [
        ("secrets", "mq-secrets:*", &[MqSecrets]),
        ("backup", "backup", &[Monitor, Backup]),
        ("topics", "mq-admin:*", &[MqRead, MqAdmin]),
        ("accounts", "mq-users:* standby:*", &[MqUsers]),
        ("pulsar", "oxia:*", &[Oxia]),
        ("monitor", "monitor read:* write:*", &[Monitor]),
        ("reader", "mq-read:*", &[MqRead]),
        ("client", "mq-client:*", &[MqRead, MqClient]),
        ("broker", "mq-broker:*", &[MqRead, MqClient, MqBroker]),
        ("administrator", "admin", ALL),
    ];
    let user = |name, credentials, roles: &[Role]| Caller {
        name,
        credentials,
        roles: [&[Anybody, User, Keys], roles].concat(),
    };
    let mut callers = Vec::new();
    for (name, grants, roles) in users {
        let token = peers.add_user(name, &format!("{grants} read:s")).await;
        callers.push(user(name, peers.with_token(&token), roles));
    }
    callers.push(user("root", peers.as_root(), ALL));
    callers.push(user("node", peers.as_node(), &[ALL, &[Node]].concat()));
    callers.push(Caller { name: "nobody", credentials: peers.anonymous(), roles: vec![Anybody] });
    callers
}

/// Sends an empty message. Returns the status if the call fails before its first response.
async fn call(channel: &Channel, path: &str) -> Option<Status> {
    let message = match path {
        // An empty request would ask for all keys. This one asks for the prefix `s`.
        "/flotilla.kv.v1.Watch/Snapshot" => "\0\0\0\0\x06\x1a\x01s\x22\x01t",
        _ => "\0\0\0\0\0",
    };
    let request = Request::post(path).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(Body::new(message.to_owned())).unwrap();
    Status::from_header_map(send(channel, request).await.headers())
}

fn is_denial(status: &Status) -> bool {
    [Code::Unauthenticated, Code::PermissionDenied].contains(&status.code())
}

/// Returns the methods that this server has served.
async fn walk_methods(caller: &Caller, channel: &Channel) -> BTreeSet<String> {
    let mut served = BTreeSet::new();
    for path in methods().into_keys() {
        let role = role_of(&path).unwrap_or_else(|| panic!("the table lacks {path}"));
        let status = call(channel, &path).await;
        let what = format!("{} calls {path}: {status:?}", caller.name);
        if caller.roles.contains(&role) {
            assert!(!status.as_ref().is_some_and(is_denial), "{what}");
            if status.is_none_or(|status| status.code() != Code::Unimplemented) {
                served.insert(path);
            }
        } else {
            let is_known = caller.roles.contains(&User);
            let expected = if is_known { Code::PermissionDenied } else { Code::Unauthenticated };
            assert!(
                status.is_some_and(|it| it.code() == expected && was_not_accepted(&it)),
                "{what}"
            );
        }
    }
    let unlisted = call(channel, "/flotilla.mq.v1.Catalog/Other").await;
    assert_eq!(unlisted.unwrap().code(), Code::Unimplemented);
    served
}

async fn walk_pages(caller: &Caller, channel: &Channel) {
    for path in pages() {
        let (status, body) = http(channel, &path, None).await;
        let expected: &[u16] = match role_of(&path).unwrap() {
            role if caller.roles.contains(&role) => &[200, 503],
            _ if caller.roles.contains(&User) => &[403],
            _ => &[401],
        };
        assert!(expected.contains(&status), "{} gets {path}: {status} {body}", caller.name);
    }
    let reports = table().iter().filter(|(start, ..)| *start == "/api/");
    for (role, name) in reports.flat_map(|(_, role, names)| names.iter().map(move |it| (role, it)))
    {
        let (status, body) = http(channel, &format!("/api/{name}"), None).await;
        // Most reports need parameters.
        let expected: &[u16] = match role {
            role if caller.roles.contains(role) => &[200, 400, 503],
            _ if caller.roles.contains(&User) => &[403],
            _ => &[401],
        };
        assert!(expected.contains(&status), "{} gets {name}: {status} {body}", caller.name);
    }
    assert_eq!(http(channel, "/console/api.js", None).await.0, 200);
    assert_eq!(http(channel, "/api/other", None).await.0, 404);
    assert_eq!(http(channel, "/other", None).await.0, 404);
}

/// In the order in which the server lists them. Each says whether it needs a grant for keys.
const OPERATIONS: [(&str, &str, bool); 19] = [
    ("get", r#""key":"k""#, true),
    ("contains", r#""key":"k""#, true),
    ("scan", r#""prefix":"k""#, true),
    ("put", r#""key":"k","value":"1""#, true),
    ("delete", r#""prefix":"k""#, true),
    ("append", r#""key":"k","value":"1""#, true),
    ("add", r#""key":"k","number":1"#, true),
    ("txn", r#""then":[{"op":"get","key":"k"}]"#, true),
    ("watch", r#""prefix":"k""#, true),
    ("seq/next", r#""name":"k""#, true),
    ("seq/latest", r#""name":"k""#, true),
    ("seq/reset", r#""name":"k""#, true),
    ("session/open", r#""ttl_ms":1000"#, false),
    ("session/renew", r#""session":"1""#, false),
    ("session/end", r#""session":"1""#, false),
    ("lock/acquire", r#""name":"k""#, true),
    ("lock/renew", r#""name":"k","session":"1","token":1"#, true),
    ("lock/release", r#""name":"k","session":"1","token":1"#, true),
    ("lock/holder", r#""name":"k""#, true),
];

async fn walk_json_api(nobody: &Channel, without_keys: &Channel, with_keys: &Channel) {
    let (_, list) = http(with_keys, "/v1/other", Some("{}")).await;
    let names = OPERATIONS.map(|(name, ..)| name).join(", ");
    assert!(list.contains(&format!("these are: {names}\"")), "{list}");
    for (name, fields, needs_grant) in OPERATIONS {
        let (path, json) = (format!("/v1/{name}"), format!("{{{fields},\"timeout_ms\":60000}}"));
        let status =
            async |channel| super::cluster::open(channel, &path, Some(&json)).await.status();
        assert_eq!(status(nobody).await, 401, "{name}");
        assert_eq!(status(without_keys).await == 403, needs_grant, "{name}");
        let allowed = status(with_keys).await.as_u16();
        assert!([200, 404, 409, 410].contains(&allowed), "{name}: {allowed}");
    }
}

async fn walk_request_codes(address: &str, roles: &[Role]) {
    let mut connection = Connection::open(address, WAIT_MAX).await.unwrap();
    for request in (100..=330).chain(900..=910).chain(1_000..=1_020) {
        let command = Command::new(request).with("clusterName", "prod");
        let response = connection.call(command).await.unwrap();
        let what = format!("code {request} with the roles {roles:?}: {response:?}");
        let listed = ROCKETMQ_ROLES.iter().find(|(_, codes)| codes.contains(&request));
        assert_eq!(response.code == code::NOT_SUPPORTED, listed.is_none(), "{what}");
        let is_denied =
            response.code == code::NO_PERMISSION && response.remark.contains("needs the grant");
        assert_eq!(is_denied, listed.is_some_and(|(role, _)| !roles.contains(role)), "{what}");
    }
}

#[tokio::test]
async fn every_method_route_and_request_code_needs_its_role() {
    let peers = Site::start().await;
    // The methods between servers need a node even while roles are off.
    for credentials in [peers.anonymous(), peers.as_root()] {
        let channel = peers.channel(&peers.store(0), &credentials);
        for path in methods().keys().filter(|path| role_of(path) == Some(Node)) {
            assert!(call(&channel, path).await.is_some_and(|status| is_denial(&status)), "{path}");
        }
    }
    let callers = callers(&peers).await;
    peers.set_mode(AuthMode::On).await;

    let mut served = BTreeSet::new();
    for address in [peers.store(0), peers.member(1)] {
        let walk = async |caller: &Caller| {
            let channel = peers.channel(&address, &caller.credentials);
            walk_pages(caller, &channel).await;
            walk_methods(caller, &channel).await
        };
        served.extend(join_all(callers.iter().map(walk)).await.into_iter().flatten());
    }
    // Only Oxia's port serves its methods. `mq::oxia_security` calls them there.
    let is_unserved = |path: &String| !served.contains(path) && !path.starts_with("/io.");
    let unserved: Vec<_> = methods().into_keys().filter(is_unserved).collect();
    assert!(unserved.is_empty(), "no server has {unserved:?}");

    let [nobody, reader, monitor] = ["nobody", "reader", "monitor"].map(|name| {
        let caller = callers.iter().find(|caller| caller.name == name).unwrap();
        peers.channel(&peers.store(2), &caller.credentials)
    });
    walk_json_api(&nobody, &reader, &monitor).await;

    let roles: [&[Role]; 3] = [&[Anybody], &[Anybody, MqBroker], &[Anybody, MqBroker, Admin]];
    for (index, roles) in (0..).zip(roles) {
        walk_request_codes(&peers.rocketmq(index), roles).await;
    }
}
