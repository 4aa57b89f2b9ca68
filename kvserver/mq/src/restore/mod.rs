//! Brings records of a backup back into a running queue cluster (`restore.proto`).
//!
//! 1. `item` says which service owns each record.
//! 2. `plan` compares it with the present record. For a followed broker, that is the master's.
//! 3. `write` gives it to the master, and then to its service.
//!
//! A restore stores no state of its own, and deletes nothing. So a repeated call completes an
//! interrupted one. A call holds the lock of the followed masters from its plan to its last write.

mod item;
mod plan;
mod write;

use crate::catalog::layout::{Cluster, optional_name};
use crate::catalog::live::Masters;
use crate::catalog::{Catalog, records};
use crate::context::Context;
use crate::offsets::Offsets;
use crate::rpc::Methods;
use flotilla_client::mq::{MqError, MqResult, pb};
use std::sync::Arc;

/// One transaction has a condition and a put for each offset.
const RECORDS_MAX: usize = 500;

pub struct Restores {
    context: Context,
    catalog: Arc<Catalog>,
    offsets: Arc<Offsets>,
}

/// One call.
struct Restore<'a> {
    services: &'a Restores,
    cluster: &'a Cluster,
    request: &'a pb::RestoreRecordsRequest,
    masters: Option<Box<dyn Masters>>,
}

impl Restores {
    pub fn start(
        context: &Context,
        methods: &mut Methods,
        catalog: &Arc<Catalog>,
        offsets: &Arc<Offsets>,
    ) {
        let (context, catalog, offsets) = (context.clone(), catalog.clone(), offsets.clone());
        methods.unary(&Arc::new(Restores { context, catalog, offsets }), Restores::restore);
    }

    async fn restore(
        self: Arc<Self>,
        request: pb::RestoreRecordsRequest,
    ) -> MqResult<pb::RestoredRecords> {
        let cluster = &Cluster::new(&request.cluster)?;
        check(cluster, &request)?;
        let restore = async {
            let masters = self.catalog.masters(cluster).await?;
            let restore = Restore { services: &self, cluster, request: &request, masters };
            let mut items = restore.plan().await?;
            if !request.dry_run {
                restore.write(&mut items).await.map_err(records::in_part)?;
            }
            Ok(pb::RestoredRecords { records: items.into_iter().map(item::Item::report).collect() })
        };
        self.catalog.guard(cluster, restore).await
    }
}

fn check(cluster: &Cluster, request: &pb::RestoreRecordsRequest) -> MqResult<()> {
    optional_name("actor", &request.actor)?;
    let (records, prefix) = (&request.records, &cluster.prefix);
    let wanted = if !(1..=RECORDS_MAX).contains(&records.len()) {
        format!("records: give 1 to {RECORDS_MAX}")
    } else if request.sources.len().max(request.planned_keys.len()) > 2 * RECORDS_MAX {
        format!("sources and planned_keys: give at most {} of each", 2 * RECORDS_MAX)
    } else if !records.is_sorted_by(|a, b| a.key < b.key) {
        "records: give each key once, in ascending order".to_owned()
    } else if !records.iter().all(|it| it.key.starts_with(prefix)) {
        format!("records: give only keys below {prefix}")
    } else {
        return Ok(());
    };
    Err(MqError::invalid(wanted))
}
