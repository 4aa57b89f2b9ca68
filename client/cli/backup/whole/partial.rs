//! The flags that restore a part of a backup into a running cluster, and who restores that part.

use std::sync::Arc;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use flotilla_client::Addresses;
use flotilla_client::rocketmq::keys;

use super::namespace::NamespaceRestore;
use super::prefix::PrefixRestore;
use super::queues::{QueueRestore, ROOT, Selection};
use super::verify::Archive;
use crate::data::Context;
use crate::failure::Failure;
use crate::mq::{Actor, CLUSTER_VARIABLE};

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("part").multiple(true).conflicts_with_all(
    ["ShapeArgs", "bump_revision", "without_secrets_key", "without_roles", "resume_jobs"]))]
pub struct PartArgs {
    /// Restore only the keys that begin with this, into a running cluster
    #[arg(long, group = "part")]
    prefix: Option<String>,
    /// Restore only this consumer group, with its offsets
    #[arg(long, group = "part", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Restore only this topic, with its offsets
    #[arg(long, group = "part", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    topic: Option<String>,
    /// Restore only this queue cluster [default for --group and --topic: $FLOTILLA_CLUSTER, or default]
    #[arg(long, group = "part", value_name = "NAME", value_parser = NonEmptyStringValueParser::new(),
          conflicts_with = "prefix")]
    cluster: Option<String>,
    /// Restore only this Oxia namespace
    #[arg(long, group = "part", value_name = "NAME", value_parser = NonEmptyStringValueParser::new(),
          conflicts_with_all = ["prefix", "group", "topic", "cluster"])]
    namespace: Option<String>,
    /// In a queue cluster or a namespace, also replace the records that exist. A namespace also
    /// loses the records that the backup lacks
    #[arg(long)]
    replace: bool,
    /// Print the plan of a restore into a running cluster, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Send the records of a queue cluster only to these stores or gates
    #[arg(long, value_name = "HOST:PORT[,…]", env = "FLOTILLA_MQ_SERVERS")]
    servers: Vec<Addresses>,
    #[command(flatten)]
    actor: Actor,
}

impl PartArgs {
    /// Whether the flags select a part. Fails if they need one, and select none.
    pub fn is_partial(&self) -> Result<bool, Failure> {
        let names = [&self.prefix, &self.group, &self.topic, &self.cluster, &self.namespace];
        let is_partial = names.iter().any(|name| name.is_some());
        if !is_partial && (self.dry_run || self.replace) {
            let flag = if self.dry_run { "--dry-run" } else { "--replace" };
            return Err(Failure::Usage(format!(
                "{flag} needs --prefix, --group, --topic, --cluster or --namespace"
            )));
        }
        Ok(is_partial)
    }

    pub async fn run(
        &self,
        archive: Arc<Archive>,
        age: Duration,
        sequence_margin: i64,
        cx: &mut Context<'_>,
    ) -> Result<(), Failure> {
        let (replace, dry_run, namespace) = (self.replace, self.dry_run, self.namespace.clone());
        let prefix = self.prefix.as_ref().map(|prefix| cx.common.bytes(prefix)).transpose()?;
        let usage = |why: &str| Err(Failure::Usage(why.to_owned()));
        let prefix = match prefix {
            Some(prefix) if prefix.starts_with(ROOT.as_bytes()) => prefix,
            None if namespace.is_none() => keys::prefix(&self.queue_cluster()).into(),
            _ if self.group.is_some() || self.topic.is_some() => {
                return usage("with --group or --topic, give a --prefix below /mq/, or none");
            }
            Some(prefix) if !prefix.starts_with(b"/oxia/") => {
                if replace {
                    return usage("--replace is only for /mq/ and /oxia/: delete other keys first");
                }
                return PrefixRestore { archive, prefix, age, sequence_margin, dry_run }
                    .run(cx)
                    .await;
            }
            prefix => {
                let restore = NamespaceRestore { archive, prefix, namespace, replace, dry_run };
                return Box::pin(restore.run(cx)).await;
            }
        };
        let restore = QueueRestore {
            archive,
            selection: Selection::new(prefix, self.group.as_deref(), self.topic.as_deref()),
            servers: &self.servers,
            actor: self.actor.name(),
            margin: sequence_margin as u64,
            replace,
            dry_run,
        };
        Box::pin(restore.run(cx)).await
    }

    /// The variable alone must not turn a whole restore into a partial one, so clap does not read it.
    fn queue_cluster(&self) -> String {
        let named = self.cluster.clone().or_else(|| std::env::var(CLUSTER_VARIABLE).ok());
        named.filter(|name| !name.is_empty()).unwrap_or_else(|| "default".to_owned())
    }
}
