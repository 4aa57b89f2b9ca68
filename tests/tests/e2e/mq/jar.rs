//! A real broker, Proxy and mqadmin with the jar of `client/java`, over TLS and with roles.

use super::harness::{PATIENCE, eventually};
use bytes::Bytes;
use flotilla_client::mq::{RawCodec, pb};
use flotilla_client::{Channel, Credentials};
use flotilla_harness::process::{command, run_within};
use flotilla_harness::{not_run, wait};
use flotilla_mq::remoting::{self, code};
use flotilla_peers::Error;
use flotilla_peers::rocketmq::credentials::{self, SecureCluster, TOPIC, Users, login};
use flotilla_peers::rocketmq::metadata::Metadata;
use flotilla_peers::rocketmq::{Admin, Broker, Release, ask};
use tonic::codegen::http::uri::PathAndQuery;

pub fn release(version: &str) -> Option<Release> {
    Release::find(version).inspect_err(|why| not_run(why)).ok()
}

/// Why the server refuses a message of this user. `None` if it accepts the message.
pub async fn refusal(server: &str, user: &pb::BrokerCredentials) -> Option<String> {
    let decided = async || {
        let request = credentials::send_request("probe").signed(user);
        let response = remoting::call(server, request, PATIENCE).await.ok()?;
        (response.code != code::SYSTEM_BUSY).then_some(response)
    };
    let response = eventually("an answer to a send", decided).await;
    (response.code != code::SUCCESS).then_some(response.remark)
}

/// Waits, because a broker reuses the decision of a rule for a second.
pub async fn is_refused(server: &str, user: &pb::BrokerCredentials, expected: &str) {
    let why = eventually(expected, async || refusal(server, user).await).await;
    assert!(why.contains(expected), "{why}");
}

pub async fn is_accepted(server: &str, user: &pb::BrokerCredentials) {
    let accepted = async || refusal(server, user).await.is_none().then_some(());
    eventually("the server accepts a message", accepted).await;
}

pub async fn only_right_signatures_pass(server: &str, user: &pb::BrokerCredentials) {
    is_accepted(server, user).await;
    let mut connection = remoting::Connection::open(server, PATIENCE).await.unwrap();
    let signed = credentials::send_request("probe").signed(user);
    let wrong = pb::BrokerCredentials { secret_key: "mistyped".into(), ..user.clone() };
    // On one connection: a right request gives the next one no credit.
    for (request, expected) in [
        (signed.clone(), ""),
        (signed.clone().with_body("changed"), "check signature failed"),
        (signed.signed(&wrong), "check signature failed"),
        (credentials::send_request("probe"), "username cannot be null"),
        (credentials::send_request("probe").signed(&login("nobody")), "User:nobody is not found"),
        (credentials::send_request(vec![b'x'; 3 << 20]).signed(user), ""),
    ] {
        let decided = async || {
            let response = connection.call(request.clone()).await.unwrap();
            (response.code != code::SYSTEM_BUSY).then_some(response)
        };
        let response = eventually("an answer to a send", decided).await;
        let is_refused = response.code != code::SUCCESS;
        let is_right = is_refused != expected.is_empty() && response.remark.contains(expected);
        assert!(is_right, "{expected:?}: code {}, {}", response.code, response.remark);
    }
}

#[track_caller]
fn kv(cluster: &SecureCluster, words: &str, code: i32, expected: &str) -> String {
    let mut kv = command("kv");
    kv.current_dir(cluster.playground.dir()).args(words.split(' '));
    kv.args(["--timeout", "40s", "--placement", cluster.playground.placement(), "--tls-dir"]);
    kv.arg(cluster.playground.root_dir().unwrap());
    let output = run_within(kv, PATIENCE);
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.code() == Some(code) && said.contains(expected), "{words}: {said}");
    said
}

#[tokio::test(flavor = "multi_thread")]
async fn users_move_from_a_broker_and_mqadmin_changes_them_in_flotilla_long() -> Result<(), Error> {
    let Some(release) = release(Release::CURRENT) else { return Ok(()) };
    let cluster = SecureCluster::start(1).await?;
    let (dir, jar) = (cluster.playground.dir(), cluster.jar_settings(Some("admin")).await?);
    let name_server = Metadata::name_server(&release, dir)?;
    let name_servers = &name_server.address;
    let start = |name, users| {
        let broker = Broker { name, name_servers, controllers: None };
        credentials::start_broker(&broker, &release, users, &[], dir)
    };
    let brokers = [start("old", Users::Own)?, start("new", Users::Flotilla(&jar))?];
    let [old, new] = brokers.each_ref().map(|broker| broker.address.as_str());
    let signing = credentials::signing(&release, &credentials::administrator());
    let mut admin = Admin::start(&signing, name_servers, dir)?;
    for broker in &brokers {
        credentials::create_topic(broker).await?;
    }

    admin.run(&format!("createUser -b {old} -u ann -p ann-secret")).await?;
    let rule = "-r Topic:ord*,Group:g -a Pub,Sub -i 127.0.0.0/8 -d Allow";
    admin.run(&format!("createAcl -b {old} -s User:ann {rule}")).await?;
    let import = format!("mq user import --from-broker {old}");
    kv(&cluster, &import, 3, "--broker-credentials-file");
    std::fs::write(dir.join("tools.yml"), "accessKey: ops\nsecretKey: ops-secret\n").unwrap();
    let import = format!("{import} --broker-credentials-file tools.yml");
    kv(&cluster, &format!("{import} --dry-run"), 0, "would import 2 users with 2 rules");
    is_refused(new, &login("ann"), "User:ann is not found").await;
    kv(&cluster, &import, 0, "imported 2 users with 2 rules");
    kv(&cluster, "mq rule list ann", 0, "127.0.0.0/8");
    kv(&cluster, "mq user put ann --disabled true", 0, "");
    kv(&cluster, &import, 3, "\"ann\" (other rules or status)");
    kv(&cluster, &format!("{import} --force"), 0, "imported 2 users");
    only_right_signatures_pass(new, &login("ann")).await;

    let mut mqadmin = async |line: &str| admin.run(&format!("{line} -b {new}")).await;
    let bob = login("bob");
    mqadmin("createUser -u bob -p bob-secret").await?;
    kv(&cluster, "mq user list", 0, "bob");
    is_refused(new, &bob, "no matched policies").await;
    mqadmin("createAcl -s User:bob -r Topic:*,Group:g -a Pub -d Allow").await?;
    assert_eq!(refusal(new, &bob).await, None);
    mqadmin(&format!("updateAcl -s User:bob -r Topic:{TOPIC} -a Pub -d Deny")).await?;
    kv(&cluster, &format!("mq check bob Topic:{TOPIC} Pub"), 3, "denied: rule");
    is_refused(new, &bob, "the decision is deny").await;
    mqadmin(&format!("deleteAcl -s User:bob -r Topic:{TOPIC}")).await?;
    assert_eq!(refusal(new, &bob).await, None);
    for (line, shown, hidden) in [
        ("getUser -u bob", "Normal", "bob-secret"),
        ("listUser -f an", "ann", "bob"),
        ("getAcl -s User:bob", "Topic:*", "Deny"),
        ("listAcl -r ord", "User:ann", "User:bob"),
    ] {
        let output = mqadmin(line).await?;
        assert!(output.contains(shown) && !output.contains(hidden), "{line}: {output}");
    }
    mqadmin("updateUser -u bob -s disable").await?;
    is_refused(new, &bob, "User:bob is disabled").await;
    mqadmin("updateUser -u ann -p another").await?;
    is_refused(new, &login("ann"), "check signature failed").await;
    mqadmin("deleteUser -u bob").await?;
    assert!(!kv(&cluster, "mq user list", 0, "ann").contains("bob"));
    is_refused(new, &bob, "User:bob is not found").await;
    Ok(())
}

/// The answer of the Proxy's gRPC port to a query for the route of the topic `orders`. The user `ann`
/// asks, with `more` headers.
async fn query_route(address: &str, signature: &str, more: &[(&'static str, &str)]) -> String {
    let request = b"\x0a\x08\x12\x06orders\x12\x11\x08\x01\x12\x0d\x0a\x09127.0.0.1\x10\x01";
    let mut request = tonic::Request::new(Bytes::from_static(request));
    let authorization = format!("MQv2-HMAC-SHA1 Credential=ann, Signature={signature}");
    let headers = [
        ("authorization", authorization.as_str()),
        ("x-mq-date-time", "20260101T000000Z"),
        ("x-mq-client-id", "test"),
    ];
    for &(name, value) in headers.iter().chain(more) {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    let channel = Channel::lazy(address, &Credentials::plaintext()).unwrap();
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/apache.rocketmq.v2.MessagingService/QueryRoute");
    let response: Bytes = grpc.unary(request, path, RawCodec).await.unwrap().into_inner();
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_checks_both_of_its_protocols_long() -> Result<(), Error> {
    /// HMAC-SHA1 of the date in `query_route`, with the key `ann-secret`.
    const SIGNATURE: &str = "A8C8F3EF36465034EDE1FF0194795EF7CFCB9D67";
    let Some(release) = release(credentials::PROXY_RELEASE) else { return Ok(()) };
    // The Proxy always listens on all interfaces.
    if !crate::namespace::is_isolated() {
        return Ok(());
    }
    let cluster = SecureCluster::start(1).await?;
    cluster.mq.apply_user_changes(vec![credentials::application("ann")]).await?;
    let (dir, jar) = (cluster.playground.dir(), cluster.jar_settings(None).await?);
    let name_server = Metadata::name_server(&release, dir)?;
    let name_servers = &name_server.address;
    // The broker checks nothing, so each refusal is the Proxy's.
    let broker =
        Broker { name: "broker-a", name_servers, controllers: None }.start(&release, dir)?;
    credentials::create_topic(&broker).await?;
    eventually("the route", async || ask::route(name_servers, TOPIC).await).await;
    let (proxy, grpc) = credentials::start_proxy(&release, name_servers, &jar, dir)?;

    for address in [&proxy.address, &grpc] {
        let listens = async || tokio::net::TcpStream::connect(address).await.ok();
        flotilla_peers::rocketmq::eventually("the Proxy listens", listens).await?;
    }
    only_right_signatures_pass(&proxy.address, &login("ann")).await;
    // It waits, because the Proxy reuses a decision for a second.
    let answers = async |signature: &str, more: &[(&'static str, &str)], expected: &str| {
        let has_it = async || {
            let answer = query_route(&grpc, signature, more).await;
            wait::require(answer.contains(expected), answer)
        };
        wait::until_async(PATIENCE, has_it).await.expect(expected);
    };
    answers(SIGNATURE, &[], "broker-a").await;
    answers("00", &[], "check signature failed").await;
    answers(SIGNATURE, &[("x-mq-authorization-ak", "ops")], "names another user").await;
    kv(&cluster, &format!("mq rule delete ann Topic:{TOPIC}"), 0, "");
    is_refused(&proxy.address, &login("ann"), "no matched policies").await;
    answers(SIGNATURE, &[], "no matched policies").await;
    kv(&cluster, "mq user delete ann", 0, "deleted");
    is_refused(&proxy.address, &login("ann"), "User:ann is not found").await;
    answers(SIGNATURE, &[], "User:ann is not found").await;
    Ok(())
}
