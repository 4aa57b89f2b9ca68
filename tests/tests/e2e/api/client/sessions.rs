//! Sessions live as long as their client does, and no longer.

use super::{SECOND, Stage, soon, until};
use flotilla_client::{Client, KeyRange, KvError, SessionState};
use futures::future::try_join_all;
use std::time::{Duration, Instant};

/// Long enough for a test process that gets little CPU.
const TTL: Duration = Duration::from_secs(6);

async fn gone(client: &Client, key: &'static str) {
    until(key, async || !client.contains(key).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_client_keeps_its_sessions_whatever_happens_to_their_leaders() {
    let mut stage = Stage::with_one_region().await;
    let client = stage.client.clone();
    let sessions: Vec<_> = (0..50).map(|_| client.session(TTL).unwrap()).collect();
    for side in ["a", "z"] {
        let puts =
            sessions.iter().map(|session| session.put(format!("{side}{}", session.id()), ""));
        try_join_all(puts).await.unwrap();
    }
    stage.split("m").await;
    stage.restart_leader("a").await;
    stage.transfer_leader("z").await;
    // The pause lasts until the next leader has ended a session that nobody renews.
    let leader = stage.locate("z").await.1;
    client.put_with_ttl("z", "", TTL).await.unwrap();
    stage.cluster.store(leader).pause();
    gone(&client, "z").await;
    stage.cluster.store(leader).resume();
    stage.merge("z").await;

    let merged = Instant::now();
    for session in &sessions {
        until("renewed", async || session.valid_until().unwrap() > merged + TTL).await;
    }
    assert_eq!(client.scan("", "", 0).await.unwrap().len(), 100);
    try_join_all(sessions.iter().map(|session| session.end())).await.unwrap();
    assert_eq!(client.scan("", "", 0).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_end_everywhere_and_can_be_handed_over() {
    let stage = Stage::with_one_region().await;
    stage.split("m").await;
    let (client, other) =
        (&stage.client, &stage.cluster.client().await.with_timeout(super::PATIENCE));

    let lost_in_one_region = async {
        let session = client.session(TTL).unwrap();
        tokio::try_join!(session.put("a1", ""), session.put("z1", "")).unwrap();
        other.end_session(session.id(), KeyRange::key("a1")).await.unwrap();
        soon(session.expired()).await;
        assert!(matches!(session.put("a1", "").await, Err(KvError::SessionExpired { .. })));
        gone(client, "z1").await;
    };
    let dropped = async {
        client.session(3600 * SECOND).unwrap().put("a2", "").await.unwrap();
        gone(client, "a2").await;
    };
    let handed_over = async {
        let session = client.session(3600 * SECOND).unwrap();
        session.join(KeyRange::prefix("z")).await.unwrap();
        assert_eq!(session.state(), SessionState::Alive);
        let id = session.detach();
        drop(session);
        other.put_ephemeral(id, "z3", "").await.unwrap();
        assert_eq!(other.put_ephemeral(id, "a3", "").await.unwrap_err().kind(), "session_expired");
        let renewal = other.renew_session(id, KeyRange::all()).await.unwrap();
        assert_eq!((renewal.renewed, renewal.missing), (1, 1));
        let (asked, ended) =
            (Instant::now(), other.end_session(id, KeyRange::all()).await.unwrap());
        // An end that was repeated after a second finds nothing.
        assert!(ended == Some(1) || asked.elapsed() >= SECOND, "{ended:?}");
        assert_eq!(other.end_session(id, KeyRange::all()).await, Ok(None));
        let late = other.renew_session(id, KeyRange::all()).await;
        assert!(matches!(late, Err(KvError::SessionExpired { .. })), "{late:?}");
    };
    let renewed_by_id = async {
        for (kept, lost) in [("a6", "z6"), ("z7", "a7")] {
            let session = client.session(3600 * SECOND).unwrap();
            for key in [kept.min(lost), kept.max(lost)] {
                session.put(key, "").await.unwrap();
            }
            let id = session.detach();
            let renew = async |range| other.renew_session(id, range).await;
            until("its parts are linked", async || {
                renew(KeyRange::key(kept)).await.unwrap().renewed == 2
            })
            .await;
            other.end_session(id, KeyRange::key(lost)).await.unwrap();
            for range in [KeyRange::all(), KeyRange::key(kept)] {
                assert_eq!(renew(range).await.unwrap_err().kind(), "session_expired");
            }
            other.end_session(id, KeyRange::all()).await.unwrap();
        }
    };
    let with_time_to_live = async {
        client.put_with_ttl("a5", "", SECOND).await.unwrap();
        client.get_and_put("a5", "stays").await.unwrap();
        let put = Instant::now();
        client.put_with_ttl("a4", "", SECOND).await.unwrap();
        gone(client, "a4").await;
        assert!(put.elapsed() >= SECOND && client.contains("a5").await.unwrap());
    };
    tokio::join!(lost_in_one_region, dropped, handed_over, renewed_by_id, with_time_to_live);
}
