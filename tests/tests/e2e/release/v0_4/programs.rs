//! Programs that use what the libraries gained in version 0.4.
//!
//! Do not adapt this file to a changed library: a failure here means that users' programs break.

use flotilla_client::auth::Grant;
use flotilla_client::mq::{ErrorKind, MqClient, pb};
use flotilla_client::{Client, Credentials, KvError, SessionHandle, Taken, blocking};
use flotilla_harness::playground::Playground;
use flotilla_harness::wait::{until, until_async};
use flotilla_raftstore::log::MemoryLog;
use flotilla_raftstore::snapshot::MemorySnapshots;
use flotilla_raftstore::{
    Answer, Bytes, Config, Fatal, GroupApply, GroupDesc, GroupId, GroupRecord, LogPosition,
    MemoryNetwork, ReplicaId, Reply, StateMachine, StoreBuilder, StoreId, SystemClock, Vitals,
};
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// A timeout, TTL or lease that does not run out during a test.
const LONG: Duration = Duration::from_secs(100);

#[test]
fn a_program_of_the_client_runs() -> Outcome {
    let runtime = tokio::runtime::Runtime::new()?;
    // Users need TLS.
    let dir = tempfile::tempdir()?;
    let flags = ["--secure", "--stores=1", "--regions=1"];
    let cluster = Playground::start(&dir.path().join("cluster"), &flags);
    let root = Credentials::from_dir(cluster.tls_dir().ok_or("no TLS")?)?;
    let (builder, addresses) = (Client::builder().credentials(root), [cluster.placement()]);
    runtime.block_on(async {
        let client = builder.connect(&addresses).await?.with_timeout(LONG);
        let has_level = async || client.routes().await.is_ok_and(|it| it.feature_level >= 5);
        until_async(LONG, has_level).await.unwrap();
        worker(&client).await?;
        add_backup_user(&client).await?;
        edit_oxia(&MqClient::of(client).await?.with_timeout(LONG)).await
    })?;
    blocking_worker(&builder.connect_blocking(&addresses)?.with_timeout(LONG))
}

/// Registers itself, finishes the first job, and returns the second one to the queue.
async fn worker(client: &Client) -> Outcome {
    let session = client.session(LONG)?;
    session.put("workers/a", "up").await?;
    let handle: SessionHandle = session.handle()?.to_string().parse()?;
    assert_eq!(handle.id(), session.id());
    assert_eq!(client.renew_session_handle(&handle).await?, 1_usize);

    let jobs = client.queue("jobs");
    jobs.push("first").await?;
    jobs.push("second").await?;
    let first: Taken = jobs.take(LONG, LONG).await?.ok_or("no job")?;
    let second = jobs.take(LONG, LONG).await?.ok_or("no job")?;
    assert_eq!([first.item(), second.item()], ["first", "second"]);
    assert!(tokio::time::timeout(Duration::ZERO, first.lost()).await.is_err());
    assert!(tokio::spawn(first.acknowledge()).await??);
    drop(second);

    session.end().await?;
    let too_late = client.renew_session_handle(&handle).await;
    assert!(matches!(too_late, Err(KvError::SessionExpired { .. })), "{too_late:?}");
    Ok(())
}

fn blocking_worker(client: &blocking::Client) -> Outcome {
    let session = client.session(LONG)?;
    session.put("workers/b", "up")?;
    assert_eq!(client.renew_session_handle(&session.handle()?)?, 1_usize);

    let job: blocking::Taken = client.queue("jobs").take(LONG, LONG)?.ok_or("no job")?;
    assert_eq!(job.item(), "second");
    assert!(!job.lost(Duration::ZERO));
    assert!(job.acknowledge()?);
    Ok(())
}

async fn add_backup_user(client: &Client) -> Outcome {
    let auth = client.auth();
    auth.add_user("nightly").await?;
    let grants = [Grant::Backup, Grant::Standby("prod".into()), Grant::KeyGroups("jobs/".into())];
    auth.grant("nightly", &grants).await?;
    let user = auth.create_expiring_token("nightly", LONG).await?.user.ok_or("no user")?;
    assert_eq!(user.grants.len(), 3);
    assert!(user.tokens[0].expires_ms > user.tokens[0].created_ms);
    Ok(())
}

async fn edit_oxia(mq: &MqClient) -> Outcome {
    let (namespace, key) = (|| "pulsar".to_owned(), || "/policy".to_owned());
    let create =
        pb::CreateOxiaNamespaceRequest { namespace: namespace(), shards: 1, ..Default::default() };
    let shard = mq.create_oxia_namespace(create).await?.shards[0].id;
    let put_if_absent = pb::PutOxiaRecordRequest {
        namespace: namespace(),
        key: key(),
        value: "keep".into(),
        expected_version_id: Some(-1),
        ..Default::default()
    };
    let record: pb::OxiaRecord = mq.put_oxia_record(put_if_absent.clone()).await?;
    assert_eq!(mq.put_oxia_record(put_if_absent).await.unwrap_err().kind, ErrorKind::Conflict);

    let scan = pb::ScanOxiaRecordsRequest { namespace: namespace(), shard, ..Default::default() };
    assert_eq!(mq.scan_oxia_records(scan.clone()).await?.entries[0].value_bytes, 4_u64);
    let delete = pb::DeleteOxiaRecordRequest {
        namespace: namespace(),
        key: key(),
        expected_version_id: Some(record.version_id),
        ..Default::default()
    };
    mq.delete_oxia_record(delete).await?;
    assert!(mq.scan_oxia_records(scan).await?.entries.is_empty());
    Ok(())
}

/// Answers each command with itself, and leaves all work to the apply thread.
struct Echo;

impl StateMachine for Echo {
    fn apply(&self, batch: &mut [GroupApply]) -> Result<(), Fatal> {
        for group in batch {
            group.each(|_, command| Ok(Bytes::copy_from_slice(command)));
        }
        Ok(())
    }

    fn try_apply(&self, _: &mut [GroupApply]) -> Result<bool, Fatal> {
        Ok(false)
    }

    fn read_progress(&self) -> Option<u64> {
        None
    }

    fn is_computing(&self) -> bool {
        false
    }

    fn snapshot_save(&self, _: GroupId, _: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        Ok(None)
    }

    fn snapshot_load(&self, _: GroupId, _: LogPosition, _: &mut dyn Read) -> Result<(), Fatal> {
        Ok(())
    }
}

#[test]
fn a_program_with_its_own_state_machine_runs() -> Outcome {
    let (network, group) = (MemoryNetwork::new(), GroupId(1));
    let store = StoreBuilder {
        config: Config { tick_interval_ms: 20, ..Config::default() },
        store: StoreId(1),
        clock: Arc::new(SystemClock),
        transport: network.link(StoreId(1)),
        log: MemoryLog::new(),
        snapshots: MemorySnapshots::new(),
        state_machine: Arc::new(Echo),
        on_fatal: Arc::new(|fatal| panic!("{fatal}")),
        seed: 1,
    }
    .start()?;
    let (reply, created) = Reply::pending();
    let voters = GroupDesc::of_voters(group, std::iter::once(StoreId(1)));
    store.create_group(GroupRecord::new(voters, ReplicaId(1)), reply);
    created.wait(LONG).ok_or("too slow")??;
    until(LONG, || store.group(group).is_some_and(|it| it.leading)).unwrap();

    let (reply, answer) = Reply::pending();
    store.propose(group, Bytes::from_static(b"ping"), reply);
    assert_eq!(answer.wait(LONG).ok_or("too slow")??, Answer::Applied("ping".into()));

    store.report_shrunk(group);
    store.set_losing_packets(false);
    let is_healthy = || {
        let Vitals { ticks, syncs, .. } = store.vitals();
        ticks > 0 && syncs > 0 && !store.is_stalled() && store.proposal_bytes() == 0
    };
    until(LONG, is_healthy).unwrap();
    store.shutdown();
    Ok(())
}
