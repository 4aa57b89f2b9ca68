//! A change that a master has not confirmed succeeds, with a warning.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::mq::{Call, MqClient, MqResult, MqStream, Transport, pb};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use prost::Message;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

struct OneMasterFails;

impl Transport for OneMasterFails {
    fn call(&self, _: Call) -> BoxFuture<'_, MqResult<MqStream<Bytes>>> {
        let brokers = [("broker-a", ""), ("broker-b", "disk is full")].map(|(broker, error)| {
            pb::BrokerOutcome { broker: broker.into(), error: error.into(), ..Default::default() }
        });
        // `OffsetMoves` has the same encoding.
        let response = pb::ConfigChanges { brokers: brokers.into(), ..Default::default() };
        Box::pin(async move { Ok(stream::iter([Ok(response.encode_to_vec().into())]).boxed()) })
    }
}

#[derive(Default)]
struct Warnings(Mutex<Vec<String>>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }
    fn event(&self, event: &Event<'_>) {
        self.0.lock().push(format!("{event:?}"));
    }
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[tokio::test]
async fn each_failed_master_is_a_warning() {
    let warnings = Arc::new(Warnings::default());
    let _default = tracing::subscriber::set_default(warnings.clone());
    let mq = MqClient::with_transport(Arc::new(OneMasterFails));
    assert_eq!(mq.put_topic(Default::default()).await.unwrap().brokers.len(), 2);
    assert_eq!(mq.reset_offsets(Default::default()).await.unwrap().brokers.len(), 2);
    let warnings = warnings.0.lock();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings.iter().all(|it| it.contains("broker-b") && it.contains("disk is full")));
}
