//! Fetches routes from several servers: each is asked a little after the one before it, and every
//! address of a name that has several.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::Code;

use crate::connection::{self, ClientContext, Hedged, dial};
use crate::pb;

/// Delay before the next address is asked, unless the one before has answered or failed.
const HEDGE_DELAY: Duration = Duration::from_millis(150);
/// Timeout of one address.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Route requests to several addresses, of which some are running.
pub(crate) struct RouteQueries<'a> {
    context: &'a ClientContext,
    running: Hedged<BoxFuture<'a, QueryStep>>,
}

/// The routes that one server returned.
pub(crate) struct RouteAnswer {
    pub(crate) address: String,
    pub(crate) routes: pb::RoutesResponse,
}

/// Why one server returned no routes.
pub(crate) struct RouteError {
    pub(crate) text: String,
    /// The server belongs to another cluster than this client.
    pub(crate) other_cluster: bool,
}

enum QueryStep {
    /// The name resolves to several addresses, each of which may be another server.
    SeveralAddresses(Vec<String>),
    Answer(Result<RouteAnswer, RouteError>),
}

impl<'a> RouteQueries<'a> {
    pub(crate) fn new(context: &'a ClientContext, addresses: Vec<String>) -> Self {
        let running = addresses.into_iter().map(|address| query_name(context, address).boxed());
        RouteQueries { context, running: Hedged::new(HEDGE_DELAY, running) }
    }

    /// Asks all remaining addresses at once.
    pub(crate) fn send_all_now(&mut self) {
        self.running.start_all_now();
    }

    /// The next answer; `None` after the last.
    pub(crate) async fn next(&mut self) -> Option<Result<RouteAnswer, RouteError>> {
        loop {
            match self.running.next().await? {
                QueryStep::Answer(answer) => return Some(answer),
                QueryStep::SeveralAddresses(addresses) => {
                    let context = self.context;
                    let each = addresses.into_iter();
                    self.running
                        .prepend(each.map(|address| query_with_timeout(context, address).boxed()));
                }
            }
        }
    }
}

async fn query_name(context: &ClientContext, address: String) -> QueryStep {
    // When resolving fails or takes too long, the error of the connection reports it.
    match tokio::time::timeout(FETCH_TIMEOUT, dial::resolve(&address)).await {
        Ok(Ok(several)) if several.len() > 1 => {
            QueryStep::SeveralAddresses(several.iter().map(ToString::to_string).collect())
        }
        _ => query_with_timeout(context, address).await,
    }
}

async fn query_with_timeout(context: &ClientContext, address: String) -> QueryStep {
    let answer = tokio::time::timeout(FETCH_TIMEOUT, query(context, &address)).await;
    QueryStep::Answer(answer.unwrap_or_else(|_| {
        Err(RouteError { text: format!("{address} does not answer"), other_cluster: false })
    }))
}

async fn query(context: &ClientContext, address: &str) -> Result<RouteAnswer, RouteError> {
    let unreachable = |text| RouteError { text, other_cluster: false };
    let mut client = connection::connect(address).await.map_err(unreachable)?;
    match client.routes(context.request(pb::RoutesRequest::default())).await {
        Ok(routes) => Ok(RouteAnswer { address: address.to_owned(), routes: routes.into_inner() }),
        Err(status) => Err(RouteError {
            text: format!("{address} gives no routes: {}", status.message()),
            // Before it returns routes a server only checks the cluster's name.
            other_cluster: status.code() == Code::FailedPrecondition,
        }),
    }
}
