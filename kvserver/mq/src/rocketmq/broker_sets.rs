//! Asks RocketMQ's name servers for their broker sets.

use crate::context::Context;
use crate::memory;
use crate::rocketmq::remoting::{Command, Connection, code};
use flotilla_client::mq::{MqError, MqResult};
use flotilla_server::budget::Charge;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The answer of one name server.
pub(super) struct BrokerSets {
    /// The connection to that name server.
    pub connection: Connection,
    pub by_name: BTreeMap<String, BrokerData>,
    pub _memory: Charge,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClusterInfo {
    broker_addr_table: BTreeMap<String, BrokerData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BrokerData {
    pub cluster: String,
    /// By id. A DLedger broker has the id -1 until it has a role.
    pub broker_addrs: BTreeMap<i64, String>,
}

/// The sets of a queue cluster (empty = of all), from the first name server that answers.
pub(super) async fn read(
    name_servers: &[String],
    cluster: &str,
    context: &Context,
) -> MqResult<BrokerSets> {
    let mut failures = Vec::new();
    for address in name_servers {
        match ask(address, cluster, context).await {
            Ok(sets) => return Ok(sets),
            Err(error) => failures.push(error.message),
        }
    }
    Err(no_answer(&failures))
}

/// The same from every name server. Returns at least one answer, and the errors of the other servers.
pub(super) async fn read_all(
    name_servers: &[String],
    cluster: &str,
    context: &Context,
) -> MqResult<(Vec<BrokerSets>, Vec<String>)> {
    let (mut answers, mut failures) = (Vec::new(), Vec::new());
    let asked: Vec<_> = name_servers.iter().map(|address| ask(address, cluster, context)).collect();
    for answer in futures::future::join_all(asked).await {
        match answer {
            Ok(sets) => answers.push(sets),
            Err(error) => failures.push(error.message),
        }
    }
    if answers.is_empty() { Err(no_answer(&failures)) } else { Ok((answers, failures)) }
}

async fn ask(address: &str, cluster: &str, context: &Context) -> MqResult<BrokerSets> {
    let mut connection =
        Connection::open_with(address, TIMEOUT, &context.settings).await?.charged_to(context);
    let response = connection.call(Command::new(code::GET_CLUSTER_INFO)).await?.ok()?;
    let _memory = memory::for_decoding(context.budget(), &response.body)?;
    let mut by_name = response.json::<ClusterInfo>()?.broker_addr_table;
    by_name.retain(|_, data| cluster.is_empty() || data.cluster == cluster);
    Ok(BrokerSets { connection, by_name, _memory })
}

fn no_answer(failures: &[String]) -> MqError {
    MqError::unavailable(format!("no name server answers: {}", failures.join("; ")))
}
