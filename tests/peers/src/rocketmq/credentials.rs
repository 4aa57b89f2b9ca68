//! Brokers and a Proxy with ACL on, which have their own users or ask Flotilla through `client/java`.

use super::{Broker, Release, Server, eventually, loopback};
use crate::playground::{Options, Playground};
use crate::{Error, files};
use flotilla_client::mq::{MqClient, key_file, pb};
use flotilla_client::{Client, Credentials};
use flotilla_harness::{ports, secure};
use flotilla_mq::remoting::{self, Command};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The release whose jars include the Proxy.
pub const PROXY_RELEASE: &str = "5.5.0-proxy";
/// The topic of all messages.
pub const TOPIC: &str = "orders";

const SEND_MESSAGE: i32 = 10;
const CREATE_TOPIC: i32 = 17;
const TIMEOUT: Duration = Duration::from_secs(30);

const JAR_PROVIDERS: [(&str, &str); 4] = [
    ("authenticationProvider", "flotilla.rocketmq.Authentication"),
    ("authorizationProvider", "flotilla.rocketmq.Authorization"),
    ("authenticationMetadataProvider", "flotilla.rocketmq.Users"),
    ("authorizationMetadataProvider", "flotilla.rocketmq.Acls"),
];
const OWN_PROVIDERS: [&str; 2] = [
    "authenticationMetadataProvider=org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider",
    "authorizationMetadataProvider=org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider",
];

/// Where a broker's users are.
#[derive(Clone, Copy)]
pub enum Users<'a> {
    /// In the broker, as RocketMQ does it.
    Own,
    /// In Flotilla. This is the settings file of the jar.
    Flotilla(&'a Path),
}

/// The user `name`, whose secret is `NAME-secret`.
#[must_use]
pub fn login(name: &str) -> pb::BrokerCredentials {
    pb::BrokerCredentials { access_key: name.to_owned(), secret_key: format!("{name}-secret") }
}

/// The super user of every broker.
#[must_use]
pub fn administrator() -> pb::BrokerCredentials {
    login("ops")
}

/// The change that creates the user of [`login`], who may publish and consume.
#[must_use]
pub fn application(name: &str) -> pb::UserChange {
    let rule = |resource: String| pb::AccessRule {
        resource,
        actions: vec!["Pub".into(), "Sub".into()],
        ..Default::default()
    };
    pb::UserChange {
        access_key: name.to_owned(),
        secret: Some(login(name).secret_key),
        put_rules: vec![rule(format!("Topic:{TOPIC}")), rule("Group:*".to_owned())],
        ..Default::default()
    }
}

/// The change that creates the [`administrator`].
#[must_use]
pub fn super_user() -> pb::UserChange {
    pb::UserChange { super_user: Some(true), ..application(&administrator().access_key) }
}

/// The same release, whose `Admin` and `Traffic` sign their requests.
#[must_use]
pub fn signing(release: &Release, user: &pb::BrokerCredentials) -> Release {
    let pb::BrokerCredentials { access_key, secret_key } = user;
    release.with_properties(&[format!("accessKey={access_key}"), format!("secretKey={secret_key}")])
}

/// The same release, whose brokers read this settings file of the jar.
#[must_use]
pub fn with_jar_settings(release: &Release, file: &Path) -> Release {
    release.with_properties(&[format!("flotilla.auth.config={}", file.display())])
}

/// Starts a broker with ACL on and with `more` settings. It creates the [`administrator`] unless that
/// user exists.
pub fn start_broker(
    broker: &Broker<'_>,
    release: &Release,
    users: Users<'_>,
    more: &[&str],
    dir: &Path,
) -> Result<Server, Error> {
    let pb::BrokerCredentials { access_key, secret_key } = administrator();
    let inner = json!({"accessKey": access_key, "secretKey": secret_key});
    let mut settings = vec![
        "authenticationEnabled=true\nauthorizationEnabled=true".to_owned(),
        format!("innerClientAuthenticationCredentials={inner}"),
    ];
    settings.extend(more.iter().map(ToString::to_string));
    match users {
        Users::Own => {
            settings.extend(OWN_PROVIDERS.map(str::to_owned));
            broker.start_with(release, &settings, dir)
        }
        Users::Flotilla(file) => {
            settings.extend(JAR_PROVIDERS.map(|(name, class)| format!("{name}={class}")));
            broker.start_with(&with_jar_settings(release, file), &settings, dir)
        }
    }
}

/// Starts a Proxy in cluster mode that asks Flotilla. Returns it and its gRPC address. **It listens on
/// all interfaces**, because RocketMQ has no setting for that.
pub fn start_proxy(
    release: &Release,
    name_servers: &str,
    jar_settings: &Path,
    dir: &Path,
) -> Result<(Server, String), Error> {
    let port = ports::reserve(2)?;
    let mut settings = json!({
        "proxyMode": "cluster",
        "rocketMQClusterName": Broker::CLUSTER,
        "namesrvAddr": name_servers,
        "localServeAddr": "127.0.0.1",
        "remotingAccessAddr": "127.0.0.1",
        "remotingListenPort": port,
        "grpcServerPort": port + 1,
        "authenticationEnabled": true,
        "authorizationEnabled": true,
    });
    for (name, class) in JAR_PROVIDERS {
        settings[name] = class.into();
    }
    let dir = dir.join(port.to_string());
    std::fs::create_dir_all(&dir).map_err(Error::system("cannot create the Proxy's directory"))?;
    let file = dir.join("rmq-proxy.json");
    files::write(&file, &settings.to_string())?;
    let mut command = with_jar_settings(release, jar_settings).java(&dir, "Tied");
    command.args(["org.apache.rocketmq.proxy.ProxyStartup", "-pc"]).arg(file);
    Ok((Server::spawn(command, &loopback(port), &dir)?, loopback(port + 1)))
}

/// Waits until the broker answers, and creates [`TOPIC`].
pub async fn create_topic(broker: &Server) -> Result<(), Error> {
    let request = Command::new(CREATE_TOPIC)
        .with("topic", TOPIC)
        .with("defaultTopic", "TBW102")
        .with("readQueueNums", 4)
        .with("writeQueueNums", 4)
        .with("perm", 6)
        .with("topicFilterType", "SINGLE_TAG")
        .with("order", false)
        .signed(&administrator());
    let create = async || remoting::call(&broker.address, request.clone(), TIMEOUT).await.ok();
    eventually("the broker answers", create).await?.ok()?;
    Ok(())
}

/// An unsigned request that sends one message to [`TOPIC`] at `broker-a`. Only a Proxy looks at that name.
#[must_use]
pub fn send_request(body: impl Into<bytes::Bytes>) -> Command {
    Command::new(SEND_MESSAGE)
        .with("producerGroup", "shop")
        .with("bname", "broker-a")
        .with("topic", TOPIC)
        .with("defaultTopic", "TBW102")
        .with("defaultTopicQueueNums", 4)
        .with("queueId", 0)
        .with("sysFlag", 0)
        .with("flag", 0)
        .with("bornTimestamp", 1)
        // As a producer's message id does, this gives each request its own signature.
        .with("properties", format!("UNIQ_KEY\u{1}{:032X}\u{2}", rand::random::<u128>()))
        .with_body(body)
}

/// A cluster with TLS, roles and a secrets key.
pub struct SecureCluster {
    /// Its processes.
    pub playground: Playground,
    /// A client of the user `root`.
    pub mq: MqClient,
    root: Client,
    root_dir: PathBuf,
    _key_dir: tempfile::TempDir,
}

impl SecureCluster {
    /// Starts it with so many stores.
    pub async fn start(stores: u16) -> Result<SecureCluster, Error> {
        let _key_dir = files::temp_dir("flotilla-")?;
        let key = _key_dir.path().join("secrets.key");
        key_file::add_key(&key).map_err(Error::Invalid)?;
        let config = Some(format!("[mq]\nsecrets_key_file = {key:?}"));
        let options = Options { stores, regions: 1, config, secure: true, ..Options::default() };
        let playground = Playground::start(&options).await?;
        let root_dir = playground.root_dir().expect("the playground is secure").to_owned();
        let builder = Client::builder().credentials(Credentials::from_dir(&root_dir)?);
        let root = builder.connect(&[playground.placement()]).await?;
        let mq = MqClient::of(root.clone()).await?.with_timeout(TIMEOUT);
        Ok(SecureCluster { playground, mq, root, root_dir, _key_dir })
    }

    /// Writes a settings file for checks inside the broker, with `more` lines.
    pub async fn local_jar_settings(&self, more: &str) -> Result<PathBuf, Error> {
        let file =
            self.jar_settings(Some("mq-broker:shop mq-tenant:default mq-secrets:default")).await?;
        let lines =
            std::fs::read_to_string(&file).map_err(Error::system("cannot read settings"))?;
        files::write(&file, &format!("{lines}checks=local\n{more}\n"))?;
        Ok(file)
    }

    /// Writes a settings file for the jar. With a grant it names the token of a new user, and without
    /// one the certificate of `root`.
    pub async fn jar_settings(&self, grant: Option<&str>) -> Result<PathBuf, Error> {
        let (dir, root_dir) = (self.playground.dir(), self.root_dir.display());
        let name = format!("jar-{}", rand::random::<u32>());
        let identity = match grant {
            Some(grant) => {
                let token =
                    secure::add_user(&self.root, &name, &Vec::from_iter(grant.split(' '))).await?;
                files::write(&dir.join(format!("{name}.token")), &token)?;
                format!("tlsCa={root_dir}/ca.pem\ntokenFile={name}.token")
            }
            None => format!("tlsDir={root_dir}"),
        };
        let stores: Vec<&str> = self.playground.stores().iter().map(|store| &*store.1).collect();
        let file = dir.join(format!("{name}.properties"));
        files::write(&file, &format!("servers={}\n{identity}\n", stores.join(",")))?;
        Ok(file)
    }
}
