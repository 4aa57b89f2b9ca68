//! Shares the newest page of a shard's change log among the streams of one gate.
//!
//! A watch only says when to read the log. So a watch that breaks or loses its history loses no
//! notification. A stream that is behind the shared page reads the log itself.

use super::change_log::{self, BEGINNING, Page, last_offset};
use super::failure::OxiaResult;
use super::guard::Guard;
use super::layout::Layout;
use super::seal;
use crate::context::now_ms;
use flotilla_client::watch::Keys;
use flotilla_client::{Client, Error};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// It runs until it is dropped, or its guard is fenced.
pub struct Feed {
    newest: watch::Receiver<Arc<Page>>,
    _task: JoinSet<()>,
}

impl Feed {
    pub fn start(kv: Client, guard: Arc<Guard>, layout: Layout) -> Feed {
        let (pages, newest) = watch::channel(Arc::new(Page::empty_at(BEGINNING)));
        let task = async move {
            while !guard.is_fenced() {
                let Err(error) = follow(&kv, &guard, &layout, &pages).await;
                tracing::debug!(%error, shard = layout.shard, "a change log is not followed");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        Feed { newest, _task: JoinSet::from_iter([task]) }
    }

    /// Waits until the log has grown beyond `offset`. Returns the shared page if it continues there.
    pub async fn page_after(&self, offset: i64) -> OxiaResult<Option<Arc<Page>>> {
        let mut newest = self.newest.clone();
        let page = newest.wait_for(|page| page.through > offset).await;
        let page = page.map_err(|_| seal::changed())?;
        Ok((page.after <= offset).then(|| Arc::clone(&page)))
    }
}

async fn follow(
    kv: &Client,
    guard: &Guard,
    layout: &Layout,
    pages: &watch::Sender<Arc<Page>>,
) -> OxiaResult<Infallible> {
    let mut watcher = kv.watch(Keys::prefix(layout.log()).keys_only()).await?.lossy();
    let mut offset = change_log::first_batch(guard, layout, None, now_ms()).await?.offset;
    pages.send_replace(Arc::new(Page::empty_at(offset)));
    loop {
        let events = watcher.next().await.map_err(Error::from)?.events;
        let mut has_more =
            events.iter().any(|it| it.value.is_some() && last_offset(it.mod_revision) > offset);
        while has_more {
            let page = change_log::read(guard, layout, offset).await?;
            (offset, has_more) = (page.through, page.has_more);
            pages.send_replace(Arc::new(page));
        }
    }
}
