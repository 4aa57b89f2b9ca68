//! `status`, `regions`, `stores`.

use clap::Args;
use flotilla_client::{Client, json, pb, warnings};
use serde_json::json;

use crate::common::Common;
use crate::failure::Failure;
use crate::output::{Output, table};
use crate::tables::{self, bound};

#[derive(Args, Debug)]
pub struct RegionsArgs {
    /// Only those with a replica on this store
    #[arg(long, value_name = "ID")]
    store: Option<u64>,
    /// Only the one that holds this key
    #[arg(long, allow_hyphen_values = true)]
    key: Option<String>,
    /// Only the 100 busiest, the busiest first, with load and size
    #[arg(long)]
    hot: bool,
}

pub async fn status(client: &Client, out: &mut Output) -> Result<(), Failure> {
    let routes = client.routes().await?;
    let stores_up = routes.stores.iter().filter(|store| store.state == "up").count();
    let leaders = routes.regions.iter().filter(|region| region.leader_store != 0).count();
    let (cluster, stores, regions) = (&routes.cluster, routes.stores.len(), routes.regions.len());
    if out.json {
        return out.object(&json!({
            "cluster": cluster,
            "stores": stores,
            "stores_up": stores_up,
            "regions": regions,
            "leaders": leaders,
        }));
    }
    out.line(&format!("cluster  {cluster}"))?;
    out.line(&format!("stores   {stores_up} of {stores} up"))?;
    out.line(&format!("regions  {leaders} of {regions} with a leader"))?;
    warnings(&routes.stores).iter().try_for_each(|line| out.line(&format!("warning  {line}")))
}

pub async fn regions(
    client: &Client,
    common: &Common,
    args: &RegionsArgs,
    out: &mut Output,
) -> Result<(), Failure> {
    let key = args.key.as_deref().map(|key| common.bytes(key)).transpose()?;
    let wanted = |region: &pb::Region| {
        let holds = |key| region.start <= key && (region.end.is_empty() || region.end > key);
        args.store.is_none_or(|store| region.replicas.iter().any(|r| r.store == store))
            && key.as_deref().is_none_or(holds)
    };
    if args.hot {
        let pb::Overview { mut busiest, stores, .. } = client.scheduling().overview().await?;
        check_store(args.store, stores.iter().flat_map(|detail| &detail.store))?;
        busiest.retain(|detail| detail.region.as_ref().is_some_and(wanted));
        if out.json {
            return busiest.iter().try_for_each(|detail| out.object(&json::region_detail(detail)));
        }
        return tables::busiest(&busiest).print(out);
    }
    let mut routes = match &key {
        Some(key) => client.routes_in(key.clone(), [key, &[0][..]].concat()).await?,
        None => client.routes().await?,
    };
    check_store(args.store, routes.stores.iter())?;
    routes.regions.retain(wanted);
    print_regions(&routes.regions, out)
}

/// A mistyped store must not look like an empty one.
fn check_store<'a>(
    store: Option<u64>,
    mut known: impl Iterator<Item = &'a pb::Store>,
) -> Result<(), Failure> {
    let unknown = store.filter(|store| known.all(|known| known.store != *store));
    unknown.map_or(Ok(()), |store| Err(Failure::no_store(store)))
}

fn print_regions(regions: &[pb::Region], out: &mut Output) -> Result<(), Failure> {
    if out.json {
        for region in regions {
            out.object(&json::region(region))?;
        }
        return Ok(());
    }
    let mut table = table(&["REGION", "GROUP", "START", "END", "EPOCH", "LEADER", "REPLICAS"]);
    for region in regions {
        let epoch = region.epoch.unwrap_or_default();
        let replicas: Vec<String> = region
            .replicas
            .iter()
            .map(|replica| format!("{}@{} {}", replica.replica, replica.store, replica.role))
            .collect();
        table.add_row([
            region.region.to_string(),
            region.group.to_string(),
            bound(&region.start),
            bound(&region.end),
            format!("{}.{}", epoch.version, epoch.members),
            tables::leader(region.leader_store),
            replicas.join(", "),
        ]);
    }
    out.table(&table)
}

pub async fn stores(client: &Client, out: &mut Output) -> Result<(), Failure> {
    let mut stores = client.routes().await?.stores;
    stores.sort_by_key(|store| store.store);
    if out.json {
        for store in &stores {
            out.object(&json::store(store))?;
        }
        return Ok(());
    }
    let mut table = table(&["STORE", "ADDRESS", "STATE", "LEADERS", "REPLICAS"]);
    for store in stores {
        table.add_row([
            store.store.to_string(),
            store.address,
            match store.unreachable.is_empty() {
                true => store.state,
                false => format!("{}, not reached", store.state),
            },
            store.leaders.to_string(),
            store.replicas.to_string(),
        ]);
    }
    out.table(&table)
}
