//! Collects why an operation has not succeeded yet: the last error of every store that was tried.
//! Otherwise the message that the caller gets after the deadline would depend on which attempt was
//! the last.

use std::sync::Arc;

use super::region_cache::Region;
use super::router::{Router, Target};
use crate::{Error, Refusal, Result};

const NO_REGION: &str = "no server that was asked knows a region for the key: the cluster is just being \
     created, or placement has lost its data; stores can be asked, too";

/// The errors of one operation so far.
#[derive(Default)]
pub(crate) struct AttemptErrors {
    /// The region at the last attempt.
    region: Option<Arc<Region>>,
    /// The last error of each store, the latest at the end.
    stores: Vec<(u64, Error)>,
    /// The error of the last refresh of the routes, while none has succeeded.
    refresh_error: Option<Error>,
    refreshed: bool,
}

impl AttemptErrors {
    /// Records the error of an attempt at `target`; `error` does not name the store.
    pub(crate) fn record(&mut self, target: &Target, error: Error) {
        let store = target.connection.health.store;
        self.region = Some(target.region.clone());
        self.stores.retain(|(known, _)| *known != store);
        self.stores.push((store, error));
    }

    /// Adds the region's stores that were not even tried, because they had failed before.
    pub(crate) fn record_suspects(&mut self, router: &Router) {
        for &store in self.region.iter().flat_map(|region| &region.stores) {
            if self.stores.iter().all(|(tried, _)| *tried != store)
                && let Some(why) = router.connection(store).and_then(|to| to.health.suspicion())
            {
                self.stores.push((store, Error::unavailable(why)));
            }
        }
    }

    /// Records the result of a refresh of the routes. It is reported only when no store is known
    /// for the key. That a server has answered and knows none says more than a later one that the
    /// deadline cut off.
    pub(crate) fn record_refresh(&mut self, refreshed: Result<()>) {
        self.refreshed |= refreshed.is_ok();
        self.refresh_error = refreshed.err().filter(|_| !self.refreshed);
    }

    /// Combines all errors into one, with `summary` at the end. A refusal says more than a missing
    /// answer, and the latest one the most.
    pub(crate) fn into_error(mut self, summary: &str) -> Error {
        let refusal = self.stores.iter().rev().find_map(|(_, error)| match error {
            Error::NotApplied { kind, .. } => Some(*kind),
            _ => None,
        });
        self.stores.sort_by_key(|(store, _)| *store);
        let mut message = self.stores.iter().map(describe).collect::<Vec<_>>().join("; ");
        if let Some(region) = &self.region {
            let silent = |(store, error): &&(u64, Error)| {
                region.stores.contains(store) && !matches!(error, Error::NotApplied { .. })
            };
            let silent = self.stores.iter().filter(silent).count();
            // One of the silent stores may lead: the others only say that they do not.
            let leads = refusal.is_some_and(|kind| kind != Refusal::NotLeader);
            if !leads && 2 * silent >= region.stores.len() {
                let region = region.region;
                message = format!("too few stores of region {region} answer: {message}");
            }
        } else {
            message = self.refresh_error.as_ref().map_or(NO_REGION, Error::message).to_owned();
        }
        message.push_str(summary);
        match refusal {
            Some(kind) => Error::NotApplied { kind, message },
            None => Error::unavailable(message),
        }
    }
}

fn describe((store, error): &(u64, Error)) -> String {
    match error {
        Error::NotApplied { message, .. } => format!("store {store}: {message}"),
        error => format!("store {store} does not answer: {}", error.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refresh_that_was_cut_off_does_not_hide_what_was_learned() {
        let late = || Err(Error::unavailable("late".to_owned()));
        let mut errors = AttemptErrors::default();
        errors.record_refresh(late());
        assert_eq!(errors.into_error("").message(), "late");
        let mut errors = AttemptErrors::default();
        errors.record_refresh(Ok(()));
        errors.record_refresh(late());
        assert_eq!(errors.into_error("").message(), NO_REGION);
    }
}
