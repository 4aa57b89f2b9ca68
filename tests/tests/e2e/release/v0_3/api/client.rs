//! `flotilla-client`: credentials, users, backups, replica checks and lifetimes.

use super::{is, is_value};
use bytes::Bytes;
use flotilla_client::admin::Admin;
use flotilla_client::auth::{self, Auth, AuthMode, Grant, Quotas};
use flotilla_client::backup::{Moment, MomentPage, is_moment_lost};
use flotilla_client::mq::pb::BrokerCredentials;
use flotilla_client::mq::{MqClient, MqResult};
use flotilla_client::watch::Watcher;
use flotilla_client::{
    Client, ClientBuilder, Credentials, Deleted, Error, Keep, KeyRange, KeyValue, KvResult,
    LockGuard, Op, Renewal, Result, SessionInfo, Written, blocking, pb, recover, security,
};
use std::path::Path;
use std::time::Duration;

fn traits() {
    fn shared<T: Clone + std::fmt::Debug + Send + Sync>() {}
    fn plain<T: Copy + Default + Eq>() {}
    is_value::<(Grant, AuthMode, Quotas, MomentPage, Keep, Deleted, SessionInfo)>();
    (shared::<security::Credentials>(), plain::<(Keep, Deleted)>());
    is::<recover::KeyRange>(KeyRange::all());
}

fn credentials(path: &Path, error: Error) -> Result<()> {
    is::<[Credentials; 2]>([Credentials::plaintext(), Credentials::process_default()]);
    is::<Credentials>(Credentials::from_dir("tls")?.with_node_name("a name")?);
    let it: Credentials = Credentials::from_ca(path)?.with_token("a")?.with_token_file(path)?;
    is::<[bool; 4]>([it.has_tls(), it.reload()?, it.clone().set_default(), error.is_denied()]);
    is::<ClientBuilder>(Client::builder().credentials(it.clone()));
    is::<MqResult<MqClient>>(MqClient::at_with(&["127.0.0.1:1"], Some("an id"), it));
    is::<std::result::Result<BrokerCredentials, String>>(BrokerCredentials::read(path));
    is::<[&str; 2]>([security::NODE_NAME, security::USER_URI_PREFIX]);
    is::<[&str; 3]>([security::CA_FILE, security::CERT_FILE, security::KEY_FILE]);
    is::<[Duration; 2]>([security::EXPIRY_WARNING, security::RELOAD_INTERVAL]);
    Ok(())
}

fn grants() {
    is::<[fn(Bytes) -> Grant; 2]>([Grant::Read, Grant::Write]);
    is::<[fn(String) -> Grant; 4]>([Grant::MqRead, Grant::MqClient, Grant::MqBroker, Grant::Oxia]);
    is::<Option<Grant>>(Grant::Monitor.to_string().parse().ok());
    is::<Result<()>>(auth::check_user_name("a"));
    is::<[&str; 3]>([auth::ANY_CLUSTER, auth::ROOT, auth::PREFIX]);
    is::<[Duration; 2]>([auth::LEASE, auth::REVOCATION_BOUND]);
}

async fn users(client: Client, mode: AuthMode, quotas: Quotas) -> Result<()> {
    is::<(&'static str, [(&'static str, u64); 5])>((mode.name(), quotas.named()));
    let it: Auth<'_> = client.auth();
    is::<[pb::ChangeUsersResponse; 8]>([
        it.add_user("a").await?,
        it.grant("a", &[Grant::Admin]).await?,
        it.revoke("a", &[Grant::Admin]).await?,
        it.create_token("a").await?,
        it.remove_token("a", "an id").await?,
        it.set_quotas("a", quotas).await?,
        it.set_mode(mode).await?,
        it.remove_user("a").await?,
    ]);
    is::<(pb::ListUsersResponse, Option<pb::User>)>((it.list().await?, it.user("a").await?));
    is::<Vec<pb::UsersServer>>(it.servers().await?);
    is::<Vec<pb::UserChange>>(it.history(1_u32).await?);
    is::<pb::WhoAmIResponse>(it.whoami().await?);
    Ok(())
}

async fn backups_and_checks(client: Client, admin: Admin<'_>, error: Error) -> Result<()> {
    let moment: Moment = client.capture_moment().await?;
    let description: &pb::BackupMoment = moment.description();
    is::<Moment>(client.resume_moment(description.clone()).await?);
    let MomentPage { region, records, sessions, last_of_region, next, .. } =
        moment.page("").await?;
    is::<(pb::BackupRegion, Vec<KeyValue>, Vec<pb::BackupSession>)>((region, records, sessions));
    is::<(bool, Option<Bytes>, bool)>((last_of_region, next, is_moment_lost(&error)));
    is::<[(); 2]>([moment.release().await, client.report_backup(1_u64).await?]);
    is::<Option<u64>>(client.last_backup().await?);
    is::<pb::RegionCheck>(admin.check_region("key", 1_u64).await?);
    Ok(())
}

async fn lifetimes(client: Client, blocking: blocking::Client, renewal: Renewal) -> KvResult<()> {
    is::<Written>(client.put_keep_lifetime("key", "value").await?);
    is::<Written>(blocking.put_keep_lifetime("key", "value")?);
    is::<(Op, usize)>((Op::put_keep_lifetime("key", "value"), renewal.partial));
    is::<Vec<SessionInfo>>(blocking.list_sessions(KeyRange::all(), true)?);
    let it: SessionInfo = client.list_sessions(KeyRange::all(), true).await?.remove(0);
    is::<([u64; 3], [Duration; 2])>(([it.id, it.records, it.regions], [it.ttl, it.remaining]));
    is::<(Bytes, bool)>((it.start, it.is_ttl));

    let keep: Keep = Keep::default().locks(true).sequences(true);
    is::<Deleted>(blocking.delete_range_keeping(KeyRange::all(), keep)?);
    let deleted: Deleted = client.delete_range_keeping(KeyRange::all(), keep).await?;
    is::<[u64; 3]>([deleted.records, deleted.locks, deleted.sequences]);
    is::<LockGuard>(client.lock("a").acquire_until(async {}).await?);
    is::<fn(Watcher) -> Watcher>(Watcher::lossy);
    Ok(())
}

fn protocol() {
    use pb::backup_client::BackupClient;
    use pb::backup_server::{Backup, BackupServer};
    use pb::checks_client::ChecksClient;
    use pb::checks_server::{Checks, ChecksServer};
    use pb::users_client::UsersClient;
    use pb::users_server::{Users, UsersServer};
}

/// A server with exactly the methods of version 0.3.
fn backup_server() {
    use tonic::{Request, Response, Status};
    type Answer<T> = std::result::Result<Response<T>, Status>;
    struct Store;

    #[tonic::async_trait]
    impl pb::backup_server::Backup for Store {
        async fn prepare(&self, _: Request<pb::MomentRequest>) -> Answer<pb::MomentRegions> {
            Ok(Response::new(Default::default()))
        }
        async fn arm(&self, _: Request<pb::MomentRequest>) -> Answer<pb::MomentResponse> {
            Ok(Response::new(Default::default()))
        }
        async fn pause(&self, _: Request<pb::MomentRequest>) -> Answer<pb::MomentResponse> {
            Ok(Response::new(Default::default()))
        }
        async fn capture(&self, _: Request<pb::MomentRequest>) -> Answer<pb::MomentRegions> {
            Ok(Response::new(Default::default()))
        }
        async fn renew(&self, _: Request<pb::MomentRequest>) -> Answer<pb::MomentResponse> {
            Ok(Response::new(Default::default()))
        }
        async fn release(&self, _: Request<pb::MomentRequest>) -> Answer<pb::MomentResponse> {
            Ok(Response::new(Default::default()))
        }
        async fn read(&self, _: Request<pb::BackupReadRequest>) -> Answer<pb::BackupPage> {
            Ok(Response::new(Default::default()))
        }
        async fn report(&self, _: Request<pb::LastBackup>) -> Answer<pb::LastBackup> {
            Ok(Response::new(Default::default()))
        }
        async fn get_last(&self, _: Request<pb::LastBackupRequest>) -> Answer<pb::LastBackup> {
            Ok(Response::new(Default::default()))
        }
    }
    pb::backup_server::BackupServer::new(Store);
}
