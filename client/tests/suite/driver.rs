//! The driver of the Rust client. `client/python/tests/suite/README.md` has the protocol.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::mq::{MqClient, MqError, pb};
use flotilla_client::security::{CA_FILE, CERT_FILE, KEY_FILE, REVOKED_FILE};
use flotilla_client::watch::{Event, Keys, WatchError, Watcher};
use flotilla_client::{
    Cache, CallReport, Client, Condition, ConnectionState, Credentials, Keep, KeyRange, KeyValue,
    KvError, LockGuard, Op, Session, SessionState, Taken, Txn,
};
use futures::future::join_all;
use futures::{FutureExt, TryStreamExt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The number and the records of an answer.
type Answer = Result<(u64, Vec<Value>), Outcome>;

/// Any outcome except `ok`, and the text of its error.
struct Outcome(&'static str, String);

const NOT_APPLIED: Outcome = Outcome("not_applied", String::new());

impl Outcome {
    fn new(kind: &'static str, error: &dyn Error) -> Outcome {
        eprintln!("{error}");
        let is_named =
            ["invalid", "cross_region", "denied", "protected", "unknown"].contains(&kind);
        Outcome(if is_named { kind } else { "not_applied" }, error.to_string())
    }
}

impl From<flotilla_client::Error> for Outcome {
    fn from(error: flotilla_client::Error) -> Outcome {
        Outcome::new(error.kind(), &error)
    }
}

impl From<KvError> for Outcome {
    fn from(error: KvError) -> Outcome {
        Outcome::new(error.kind(), &error)
    }
}

impl From<MqError> for Outcome {
    fn from(error: MqError) -> Outcome {
        Outcome::new(error.kind.name(), &error)
    }
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn seconds(value: &Value) -> Option<Duration> {
    value.as_f64().map(Duration::from_secs_f64)
}

fn row(key: &[u8], value: &[u8], revision: u64) -> Value {
    json!([String::from_utf8_lossy(key), String::from_utf8_lossy(value), revision])
}

fn record_row(record: &KeyValue) -> Value {
    row(&record.key, &record.value, record.mod_revision)
}

fn event_row(event: &Event) -> Value {
    row(&event.key, event.value.as_deref().unwrap_or_default(), event.mod_revision)
}

fn keep(request: &Value) -> Keep {
    let has = |option: &str| request.as_array().is_some_and(|all| all.contains(&json!(option)));
    Keep::default()
        .services(has("keep_services"))
        .locks(has("keep_locks"))
        .sequences(has("keep_sequences"))
        .include_services(has("include_services"))
        .include_locks(has("include_locks"))
        .include_sequences(has("include_sequences"))
}

fn credentials(security: &Value) -> flotilla_client::Result<Credentials> {
    if security["ca"].is_null() {
        return Ok(Credentials::plaintext());
    }
    let dir = tempfile::tempdir().expect("a directory");
    let own = [("cert", CERT_FILE), ("key", KEY_FILE), ("revoked", REVOKED_FILE)];
    for (field, name) in [("ca", CA_FILE)].into_iter().chain(own) {
        if let Some(file) = security[field].as_str() {
            std::fs::copy(file, dir.path().join(name)).expect("a PEM file");
        }
    }
    let credentials = match security["cert"].is_null() {
        true => Credentials::from_ca(text(&security["ca"]))?,
        false => Credentials::from_dir(dir.path())?,
    };
    security["token"].as_str().into_iter().try_fold(credentials, Credentials::with_token)
}

#[derive(Clone, Copy)]
struct Times {
    timeout: Duration,
    lease: Duration,
    poll: Duration,
}

struct Worker {
    client: Client,
    times: Times,
    guard: Option<LockGuard>,
    session: Option<Session>,
    taken: Option<Taken>,
    watcher: Option<Watcher>,
    cache: Option<Cache>,
    last_error: String,
    calls: Arc<Mutex<Vec<CallReport>>>,
    states: Arc<Mutex<Vec<ConnectionState>>>,
    listeners: JoinSet<()>,
}

impl Worker {
    async fn serve(mut self, stream: TcpStream) -> std::io::Result<()> {
        let mut lines = BufReader::new(stream).lines();
        while let Some(line) = lines.next_line().await? {
            let answer = match self.call(&serde_json::from_str(&line)?).await {
                Ok((number, rows)) => json!(["ok", number, rows]),
                Err(Outcome(outcome, error)) => {
                    self.last_error = error;
                    json!([outcome, 0, []])
                }
            };
            lines.get_mut().write_all(format!("{answer}\n").as_bytes()).await?;
        }
        Ok(())
    }

    async fn call(&mut self, request: &Value) -> Answer {
        let (client, key, value) = (&self.client, text(&request[1]), text(&request[2]));
        let (session, guard) = (self.session.as_ref(), self.guard.as_ref());
        let (session, guard) = (session.ok_or(NOT_APPLIED), guard.ok_or(NOT_APPLIED));
        let time = |at: usize| seconds(&request[at]);
        let mut number = 0;
        match text(&request[0]).as_str() {
            "connect" => {
                let calls = self.calls.clone();
                let builder = Client::builder().timeout(time(2).expect("a timeout"));
                let builder = builder.observer(move |call| calls.lock().push(*call));
                self.client =
                    builder.credentials(credentials(&request[3])?).connect(&[key]).await?;
            }
            "put" => match time(3) {
                Some(ttl) => number = client.put_with_ttl(key, value, ttl).await?.revision,
                None => number = client.put(key, value).await?.revision,
            },
            "delete" => number = client.delete(key).await?.revision,
            "delete_prefix" => {
                let range = KeyRange::prefix(key);
                number = client.delete_range_keeping(range, keep(request)).await?.records;
            }
            "increment" => return commit(client, Op::add(key, 1).into()).await,
            "read_all" => return commit(client, Op::get(key).prefix().into()).await,
            "swap" => {
                let mut txn = Txn::new();
                for record in request[1].as_array().expect("records") {
                    let (key, revision) = (text(&record[0]), record[2].as_u64().unwrap_or(0));
                    txn = txn.when(Condition::mod_revision(key.clone(), revision));
                    txn = txn.then(Op::put(key, text(&record[1])));
                }
                return commit(client, txn).await;
            }
            "next_sequence" => {
                let step = request[2].as_i64().expect("a step");
                number = client.next_sequence(key, step).await?.start as u64;
            }
            "latest_sequence" => number = client.latest_sequence(key).await? as u64,
            "reset_sequence" => client.reset_sequence(key).await?,
            "open_session" => self.session = Some(client.session(time(1).expect("a TTL"))?),
            "session_put" => number = session?.put(key, value).await?.revision,
            "session_ended" => number = (session?.state() == SessionState::Expired).into(),
            "end_session" => _ = session?.end().await?,
            "acquire" => {
                let lock = client.lock(key).lease(time(3).unwrap_or(self.times.lease));
                let guard = lock.acquire_within(time(2).unwrap_or(self.times.timeout)).await?;
                number = self.guard.insert(guard).token();
            }
            "fenced_put" => {
                let txn = Txn::new().when(guard?.fence()).then(Op::put(key, value));
                return commit(client, txn).await;
            }
            "lock_lost" => number = guard?.lost().now_or_never().is_some().into(),
            "release" => self.guard.take().ok_or(NOT_APPLIED)?.release().await?,
            "take" => {
                let wait = time(2).expect("a time to wait");
                self.taken = client.queue(key).take(self.times.lease, wait).await?;
                return Ok((0, self.taken.iter().map(|taken| row(b"", taken.item(), 0)).collect()));
            }
            "pop" => {
                let item = client.queue(key).pop(time(2).expect("a time to wait")).await?;
                return Ok((0, item.iter().map(|item| row(b"", item, 0)).collect()));
            }
            "acknowledge" => {
                number = self.taken.take().ok_or(NOT_APPLIED)?.acknowledge().await?.into();
            }
            method => return self.inspect(method, request).await,
        }
        Ok((number, Vec::new()))
    }

    /// The methods for callbacks, the connection state, the observer and the cache.
    async fn inspect(&mut self, method: &str, request: &Value) -> Answer {
        let (client, key) = (self.client.clone(), text(&request[1]));
        let (mut number, mut rows) = (0, Vec::new());
        let named = |state: &ConnectionState| json!(["", state.name(), 0]);
        match method {
            "last_error" => rows.push(json!(["", self.last_error, 0])),
            "chains" => {
                let client = &client;
                let chain = |key: String| async move {
                    client.get(key.clone()).await?;
                    client.put(key, "x").await
                };
                let keys = (0..request[2].as_u64().expect("a count")).map(|n| format!("{key}{n}"));
                number = join_all(keys.map(chain)).await.iter().flatten().count() as u64;
            }
            "abandon_lost" | "await_lost" => {
                let lost = self.guard.as_ref().ok_or(NOT_APPLIED)?.lost();
                let wait = seconds(&request[1]).unwrap_or_default();
                number = tokio::time::timeout(wait, lost).await.is_ok().into();
            }
            "connection_state" => rows.push(named(&client.connection_state())),
            "listen" => {
                let (mut listener, states) = (client.connection_listener(), self.states.clone());
                let puts = request[1].is_string();
                self.listeners.spawn(async move {
                    while let Some(state) = listener.next().await {
                        if puts && state == ConnectionState::Connected {
                            let _ = client.put(key.clone(), "x").await;
                        }
                        states.lock().push(state);
                    }
                });
            }
            "states" => rows.extend(self.states.lock().iter().map(named)),
            "observed" => {
                for call in self.calls.lock().drain(..) {
                    number += call.duration.as_micros() as u64;
                    rows.push(json!([call.operation, call.outcome, call.attempts]));
                }
            }
            "mq_create_topic" => {
                let (read_queues, write_queues, name) = (Some(1), Some(1), text(&request[2]));
                let config =
                    Some(pb::TopicConfig { read_queues, write_queues, ..Default::default() });
                let put = pb::PutTopicRequest { cluster: key, name, config, ..Default::default() };
                MqClient::of(client).await?.put_topic(put).await?;
            }
            "cache" => self.cache = Some(client.cache(Keys::prefix(key)).await?),
            "cache_get" => {
                let cache = self.cache.as_ref().ok_or(NOT_APPLIED)?;
                number = cache.age().as_millis() as u64;
                rows.extend(cache.get(key)?.iter().map(record_row));
            }
            _ => rows = self.read(method, request).await?,
        }
        Ok((number, rows))
    }

    async fn read(&mut self, method: &str, request: &Value) -> Result<Vec<Value>, Outcome> {
        let (client, key, mut rows) = (&self.client, text(&request[1]), Vec::new());
        let watcher = self.watcher.as_mut().ok_or(NOT_APPLIED);
        match method {
            "get" => {
                let consistency = text(&request[2]).parse().expect("a consistency");
                let got = client.with_consistency(consistency).get(key.clone()).await?;
                rows.extend(got.value.map(|value| row(key.as_bytes(), &value, got.mod_revision)));
            }
            "multi_get" => {
                let keys: Vec<_> = request[1].as_array().expect("keys").iter().map(text).collect();
                rows.extend(client.multi_get(keys).await?.iter().flatten().map(record_row));
            }
            "scan" => {
                let scanner = client.prefix_scanner(key);
                let mut scanner = if request[2] == true { scanner.reverse() } else { scanner };
                while let Some(page) = scanner.page().await? {
                    rows.extend(page.records.iter().map(|r| row(&r.key, &r.value, r.mod_revision)));
                }
            }
            "snapshot" => {
                let mut snapshot = client.snapshot(Keys::prefix(key));
                while let Some(page) = snapshot.page().await? {
                    rows.extend(page.records.iter().map(event_row));
                }
                self.watcher = Some(snapshot.watch().await?);
            }
            "watch" => {
                self.watcher = Some(match request[2].as_str() {
                    Some(token) => client.watch_from(token.parse().expect("a token")).await?,
                    None => client.watch(Keys::prefix(key)).await?,
                });
            }
            "poll" => match tokio::time::timeout(self.times.poll, watcher?.next()).await {
                Ok(Ok(changes)) => rows.extend(changes.events.iter().map(event_row)),
                Ok(Err(WatchError::Compacted { .. })) => {
                    return Err(Outcome("compacted", String::new()));
                }
                Ok(Err(error)) => return Err(flotilla_client::Error::from(error).into()),
                Err(_) => {}
            },
            "mq_topics" => {
                let list = pb::ListConfigsRequest {
                    cluster: key,
                    kind: "topic".into(),
                    ..Default::default()
                };
                let mut pages = MqClient::of(client.clone()).await?.list_configs(list).await?;
                while let Some(page) = pages.try_next().await? {
                    rows.extend(page.configs.iter().map(|topic| json!([topic.name, "", 0])));
                }
            }
            "watch_token" => rows.push(json!(["", watcher?.token().to_string(), 0])),
            _ => return Err(Outcome("no such method", String::new())),
        }
        Ok(rows)
    }
}

async fn commit(client: &Client, txn: Txn) -> Answer {
    let result = client.txn(txn).await?;
    let rows = result.results.iter().flat_map(|result| &result.records).map(record_row);
    if result.succeeded { Ok((result.revision, rows.collect())) } else { Err(NOT_APPLIED) }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, addresses, timeout, lease, poll] = &arguments[..] else {
        return Err("usage: suite_driver ADDRESSES TIMEOUT LEASE POLL".into());
    };
    let time = |text: &str| text.parse().map(Duration::from_secs_f64);
    let times = Times { timeout: time(timeout)?, lease: time(lease)?, poll: time(poll)? };
    let client = Client::builder().timeout(times.timeout).connect(&[addresses]).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?.port());
    loop {
        let client = client.clone();
        let worker = Worker {
            client,
            times,
            guard: None,
            session: None,
            taken: None,
            watcher: None,
            cache: None,
            last_error: String::new(),
            calls: Arc::default(),
            states: Arc::default(),
            listeners: JoinSet::new(),
        };
        tokio::spawn(worker.serve(listener.accept().await?.0));
    }
}
