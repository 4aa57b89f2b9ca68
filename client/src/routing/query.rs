//! Fetches routes from several servers: each is asked a little after the one before it, and every
//! address of a name that has several. Placement without a leader names stores, which are asked last.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rustc_hash::FxHashSet;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::connection::{ClientContext, Hedged, dial, is_tls_required, referred_stores};
use crate::{Error, Refusal, Result, pb};

/// Delay before the next address is asked, unless the one before has answered or failed.
const HEDGE_DELAY: Duration = Duration::from_millis(150);
/// Timeout of one address.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the others are asked for what the first server that answered does not know.
const SEARCH_TIME: Duration = Duration::from_millis(500);
/// How long to wait for the other addresses to show that they belong to the same cluster as the
/// first that answered.
const CLUSTER_CHECK_WAIT: Duration = Duration::from_millis(300);

/// Asks `sources` in turn, and gives each answer of this client's cluster with its address to
/// `take`, until that is content. Returns whether it is; fails when nobody answered.
pub(super) async fn ask(
    context: &ClientContext,
    sources: Vec<String>,
    request: &pb::RoutesRequest,
    mut take: impl FnMut(&str, pb::RoutesResponse) -> bool,
) -> Result<bool> {
    let mut queries = RouteQueries::new(context, request, sources);
    let mut errors: Vec<RouteError> = Vec::new();
    // Of a cluster that is just being created, or of a placement that has lost its data: it does
    // not decide which cluster is meant.
    let mut without_regions = None;
    let mut search_ends = None;
    loop {
        let next = match search_ends {
            Some(end) => timeout_at(end, queries.next()).await.ok().flatten(),
            None => queries.next().await,
        };
        let answer = match next {
            None => break,
            Some(Ok(answer)) => answer,
            Some(Err(error)) => {
                errors.push(error);
                continue;
            }
        };
        if context.cluster.get().is_none() {
            if answer.routes.regions.is_empty() {
                without_regions.get_or_insert(answer);
                continue;
            }
            check_same_cluster(&answer, &mut queries).await?;
        }
        if let Err(text) = context.learn_cluster(&answer.routes.cluster, &answer.address) {
            errors.push(RouteError { text, cause: Cause::OtherCluster });
        } else if take(&answer.address, answer.routes) {
            return Ok(true);
        } else {
            search_ends.get_or_insert_with(|| Instant::now() + SEARCH_TIME);
        }
    }
    if search_ends.is_some() {
        return Ok(false);
    }
    without_regions.map(|answer| take(&answer.address, answer.routes)).ok_or_else(|| {
        if let Some(denial) = queries.denial {
            return denial;
        }
        let all = |cause| errors.iter().all(|error| error.cause == cause);
        let (other_cluster, tls) = (all(Cause::OtherCluster), all(Cause::Tls));
        let texts: Vec<String> = errors.into_iter().map(|error| error.text).collect();
        let mut message = texts.join("; ");
        if tls && !other_cluster {
            return Error::NotApplied { kind: Refusal::Refused, message };
        }
        if context.cluster.get().is_none() {
            message += "; while placement is away, give the address of any store";
        }
        if other_cluster { Error::invalid(message) } else { Error::unavailable(message) }
    })
}

/// Waits a moment for the other responses. Returns [`Error::Invalid`] when one comes from another
/// cluster than `first`: operations would go to whichever cluster answers first.
async fn check_same_cluster(first: &RouteAnswer, queries: &mut RouteQueries<'_>) -> Result<()> {
    let until = Instant::now() + CLUSTER_CHECK_WAIT;
    queries.send_all_now();
    while let Ok(Some(answer)) = timeout_at(until, queries.next()).await {
        if let Ok(other) = answer
            && !other.routes.regions.is_empty()
            && other.routes.cluster != first.routes.cluster
        {
            return Err(Error::invalid(format!(
                "the addresses lead to two clusters: {} to {}, {} to {}; take one of them out, or \
                 name the cluster that is meant (`--cluster-id`, `ClientBuilder::cluster`)",
                first.address, first.routes.cluster, other.address, other.routes.cluster
            )));
        }
    }
    Ok(())
}

type Answer = std::result::Result<RouteAnswer, RouteError>;

/// Route requests to several addresses, of which some are running.
struct RouteQueries<'a> {
    context: &'a ClientContext,
    request: &'a pb::RoutesRequest,
    running: Hedged<BoxFuture<'a, QueryStep>>,
    /// All that were or will be asked.
    addresses: FxHashSet<String>,
    /// Set if a server has not accepted the caller's identity.
    denial: Option<Error>,
}

/// The routes that one server returned.
struct RouteAnswer {
    address: String,
    routes: pb::RoutesResponse,
}

/// Why one server returned no routes.
struct RouteError {
    text: String,
    cause: Cause,
}

#[derive(Clone, Copy, PartialEq)]
enum Cause {
    /// The server belongs to another cluster than this client.
    OtherCluster,
    /// The handshake has failed, or the server requires TLS.
    Tls,
    Other,
}

enum QueryStep {
    /// The name resolves to several addresses, each of which may be another server.
    SeveralAddresses(Vec<String>),
    Answer(Answer),
    Denied(Error),
    /// No routes, but perhaps the addresses of stores, each with its cluster.
    Referral(RouteError, Vec<(String, String)>),
}

impl<'a> RouteQueries<'a> {
    fn new(
        context: &'a ClientContext,
        request: &'a pb::RoutesRequest,
        addresses: Vec<String>,
    ) -> Self {
        let running =
            addresses.iter().map(|address| query_name(context, request, address.clone()).boxed());
        let running = Hedged::new(HEDGE_DELAY, running);
        RouteQueries {
            context,
            request,
            running,
            addresses: addresses.into_iter().collect(),
            denial: None,
        }
    }

    /// Asks all remaining addresses at once.
    fn send_all_now(&mut self) {
        self.running.start_all_now();
    }

    /// The next answer; `None` after the last.
    async fn next(&mut self) -> Option<Answer> {
        loop {
            match self.running.next().await? {
                QueryStep::Answer(answer) => return Some(answer),
                QueryStep::Denied(denial) => {
                    let text = denial.message().to_owned();
                    self.denial = Some(denial);
                    return Some(Err(RouteError { text, cause: Cause::Other }));
                }
                QueryStep::Referral(error, mut stores) => {
                    stores.retain(|(address, _)| self.addresses.insert(address.clone()));
                    for store in stores {
                        self.running
                            .push(query_referred(self.context, self.request, store).boxed());
                    }
                    return Some(Err(error));
                }
                QueryStep::SeveralAddresses(addresses) => {
                    let (context, request) = (self.context, self.request);
                    let each = addresses.into_iter();
                    self.running.prepend(each.map(|address| {
                        query_with_timeout(context, request, address, false).boxed()
                    }));
                }
            }
        }
    }
}

async fn query_name(
    context: &ClientContext,
    request: &pb::RoutesRequest,
    address: String,
) -> QueryStep {
    // Relays and the stores behind them are told apart by their names.
    if !context.relays.is_empty()
        || context.is_relayed(&address)
        || context.may_need_relay(&address)
    {
        return query_with_timeout(context, request, address, true).await;
    }
    // When resolving fails or takes too long, the error of the connection reports it.
    match tokio::time::timeout(FETCH_TIMEOUT, dial::resolve(&address)).await {
        Ok(Ok(several)) if several.len() > 1 => {
            QueryStep::SeveralAddresses(several.iter().map(ToString::to_string).collect())
        }
        _ => query_with_timeout(context, request, address, true).await,
    }
}

/// `is_named` is false for one of the IP addresses of a name, which no relay would know.
async fn query_with_timeout(
    context: &ClientContext,
    request: &pb::RoutesRequest,
    address: String,
    is_named: bool,
) -> QueryStep {
    let step =
        tokio::time::timeout(FETCH_TIMEOUT, query(context, request, &address, is_named)).await;
    step.unwrap_or_else(|_| failed(format!("{address} does not answer")))
}

/// Asks a store that placement has named. Another cluster may have taken its address since.
async fn query_referred(
    context: &ClientContext,
    request: &pb::RoutesRequest,
    (address, cluster): (String, String),
) -> QueryStep {
    match query_with_timeout(context, request, address, true).await {
        QueryStep::Answer(Ok(other)) if other.routes.cluster != cluster => {
            failed(format!("{} belongs to another cluster now", other.address))
        }
        QueryStep::Referral(error, _) => QueryStep::Answer(Err(error)),
        step => step,
    }
}

async fn query(
    context: &ClientContext,
    request: &pb::RoutesRequest,
    address: &str,
    is_named: bool,
) -> QueryStep {
    let answer = match is_named && context.may_need_relay(address) {
        true => context.routes_on_any_way(address, request).await,
        false => context.routes(address, request.clone()).await,
    };
    let routes = match answer {
        Ok(routes) => routes,
        Err(error) => {
            let cause = if error.is_tls { Cause::Tls } else { Cause::Other };
            return QueryStep::Answer(Err(RouteError { text: error.text, cause }));
        }
    };
    match routes {
        Ok(routes) => QueryStep::Answer(Ok(RouteAnswer { address: address.to_owned(), routes })),
        Err(status) => {
            if let Some(denial) = crate::connection::denial(&status) {
                return QueryStep::Denied(denial);
            }
            let text = format!("{address} gives no routes: {}", status.message());
            // Before it returns routes a server only checks the cluster's name.
            let cause = match status.code() {
                Code::FailedPrecondition => Cause::OtherCluster,
                _ if is_tls_required(&status) => Cause::Tls,
                _ => Cause::Other,
            };
            QueryStep::Referral(RouteError { text, cause }, referred_stores(&status))
        }
    }
}

fn failed(text: String) -> QueryStep {
    QueryStep::Answer(Err(RouteError { text, cause: Cause::Other }))
}
