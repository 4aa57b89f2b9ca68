//! Reads a range region by region, each at one revision.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Streaming;

use super::event::Event;
use super::search::Search;
use super::token::{Keys, Token};
use super::watcher::Watcher;
use crate::api::client::Client;
use crate::connection::watch::{End, connect, within};
use crate::connection::{Channel, Hedged};
use crate::observer::observed;
use crate::pb::watch_client::WatchClient;
use crate::routing::Target;
use crate::{Consistency, Error, Refusal, Result, pb};

/// How long the first page of a region may take before other replicas are asked.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
const HEDGE_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The further pages of a region, and who sends them.
type Pages = (Target, Streaming<pb::RangeSnapshotPage>);
type Opened = (pb::RangeSnapshotPage, Pages);

/// Consecutive records of one region.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotPage {
    /// The region.
    pub region: u64,
    /// The first key of what is read from it. The same in all its pages, as `end` and `revision` are.
    pub start: Bytes,
    /// The key after the last; empty = to the end of all keys.
    pub end: Bytes,
    /// The region's, with every write that had ended before its first page was asked for.
    pub revision: u64,
    /// Ascending; may be empty. All have a value.
    pub records: Vec<Event>,
    /// The region begins. Records from `start` on that came before an error do not count.
    pub first: bool,
    /// The region is complete.
    pub last: bool,
}

/// All records of some keys, of any size. Regions are read one after the other, not at one moment.
pub struct Snapshot {
    client: Client,
    /// Has the revisions of the regions that are complete.
    token: Token,
    /// Where the others begin; `None` at the end.
    position: Option<Bytes>,
    /// The region that is being read.
    current: Option<Pages>,
    /// Its own, by the address of the store or relay, so that its pages delay no watcher.
    connections: Mutex<FxHashMap<String, WatchClient<Channel>>>,
}

impl Snapshot {
    pub(super) fn new(client: Client, keys: Keys) -> Snapshot {
        let (position, connections) = (Some(keys.start.clone()), Mutex::default());
        Snapshot { client, token: Token::new(keys, 0), position, current: None, connections }
    }

    /// The next page, `None` after the last. Within a region it must be asked for in 60 s. After an error
    /// the next call begins that region anew, at a later revision.
    ///
    /// # Errors
    /// As [`Client::watch`].
    pub async fn page(&mut self) -> Result<Option<SnapshotPage>> {
        let Some(start) = self.position.clone() else { return Ok(None) };
        observed!(self.client, "snapshot", {
            let first = self.current.is_none();
            let page = match &mut self.current {
                None => self.begin(&start).await?,
                Some((target, pages)) => match next(pages, self.client.timeout()).await {
                    Ok(page) => page,
                    Err(end) => {
                        let message = format!(
                            "the snapshot of region {} broke off: {end}",
                            target.region.region
                        );
                        self.current = None;
                        return Err(Error::unavailable(message));
                    }
                },
            };
            let (keys, region) =
                (self.token.keys(), &self.current.as_ref().expect("it gave the page").0.region);
            let (region, end, revision) =
                (region.region, keys.end_within(&region.end), page.revision);
            if !page.more {
                self.token.advance(&start, &end, revision);
                (self.position, self.current) = ((end != keys.end).then(|| end.clone()), None);
            }
            let records = page.records.into_iter().map(Event::from).collect();
            Ok(Some(SnapshotPage {
                region,
                start,
                end,
                revision,
                records,
                first,
                last: !page.more,
            }))
        })
    }

    /// Where the changes after it begin; `None` before its last page.
    pub fn token(&self) -> Option<Token> {
        self.position.is_none().then(|| self.token.clone())
    }

    /// Watches the changes after it.
    ///
    /// # Errors
    /// As [`Client::watch_from`]; [`Error::Invalid`] before its last page.
    pub fn watch(&self) -> impl Future<Output = Result<Watcher>> + use<> {
        let (client, token) = (self.client.clone(), self.token());
        let unread = || Error::invalid("the snapshot has pages left: read them before watching");
        async move { client.watch_from(token.ok_or_else(unread)?).await }
    }

    /// The first page of the region of `start`.
    async fn begin(&mut self, start: &Bytes) -> Result<pb::RangeSnapshotPage> {
        let (mut client, mut search) = (self.client.clone(), Search::default());
        self.token.keys().check()?;
        self.token.bind(client.router().context.cluster.get())?;
        let deadline = Instant::now() + client.timeout();
        let attempts = async {
            loop {
                let retry = match search.pick(&client, start)? {
                    None => search.on_no_route(&client, start)?,
                    Some((target, _)) => match self.ask_any(&target, start).await {
                        Ok((page, current)) => {
                            self.current = Some(current);
                            return Ok(page);
                        }
                        Err(end) => search.on_end(&client, &target, start, end)?,
                    },
                };
                if let Some(Error::NotApplied { kind: Refusal::Busy, .. }) = search.last_error {
                    // Any replica gives the same snapshot.
                    client = client.with_consistency(Consistency::Follower);
                }
                let probing = client.router().probe_replicas(start).unwrap_or_default();
                sleep(retry.pause.max(probing)).await;
                if retry.refresh {
                    // If it fails, the cached route may still be right; the next attempt will show.
                    let _ = client.router().refresh(start, deadline).await;
                }
            }
        };
        let page = timeout_at(deadline, attempts).await;
        page.map_err(|_| {
            let error =
                search.last_error.unwrap_or_else(|| Error::unavailable("a store does not answer"));
            client
                .router()
                .explain(error)
                .with_context(&format!("no snapshot within {:?}", client.timeout()))
        })?
    }

    /// Asks `target`. If its first page is late, the other replicas are asked too: any gives the same.
    async fn ask_any(&self, target: &Target, start: &Bytes) -> std::result::Result<Opened, End> {
        let others = async {
            sleep(HEDGE_DELAY).await;
            let (Target { region, connection }, router) = (target, self.client.router());
            let mut attempts = Hedged::new(HEDGE_DELAY / 2, []);
            let stores = region.stores.iter().filter(|store| **store != connection.health.store);
            for connection in stores.filter_map(|store| router.connection(*store)) {
                let other = Target { region: region.clone(), connection };
                attempts.push(async move {
                    loop {
                        match self.ask(&other, start).await {
                            Ok(opened) => return opened,
                            Err(_) => sleep(HEDGE_RETRY_PAUSE).await,
                        }
                    }
                });
            }
            attempts.next().await.inspect(|_| connection.health.check())
        };
        let health = &target.connection.health;
        let rerouted = health.rerouted();
        tokio::select! {
            biased;
            opened = health.checking(Box::pin(self.ask(target, start))) => opened,
            () = rerouted => Err(End::Replaced("the way to the store has changed")),
            Some(opened) = others => Ok(opened),
        }
    }

    async fn ask(
        &self,
        Target { region, connection }: &Target,
        start: &Bytes,
    ) -> std::result::Result<Opened, End> {
        let (address, Keys { end, keys_only, .. }) =
            (&connection.health.address, self.token.keys());
        let context = &self.client.router().context;
        let way = context.way_to(address);
        let known = self.connections.lock().remove(&way);
        let mut service = match known {
            Some(service) => service,
            None => connect(context, &way).await?,
        };
        let target = Target { region: region.clone(), connection: connection.clone() };
        let (region, epoch, start) = (region.region, Some(region.epoch), start.clone());
        let request = pb::RangeSnapshotRequest { region, epoch, start, end, keys_only };
        let mut pages = service
            .snapshot(context.request_for((way != *address).then_some(address), request))
            .await?
            .into_inner();
        self.connections.lock().insert(way, service);
        Ok((next(&mut pages, self.client.timeout()).await?, (target, pages)))
    }
}

async fn next(
    pages: &mut Streaming<pb::RangeSnapshotPage>,
    limit: Duration,
) -> std::result::Result<pb::RangeSnapshotPage, End> {
    match within(limit, pages.message()).await? {
        Some(pb::RangeSnapshotPage { error: Some(error), .. }) => Err(End::Refused(error.into())),
        Some(page) => Ok(page),
        None => Err(End::Unreachable("the store has ended the call".to_owned())),
    }
}
