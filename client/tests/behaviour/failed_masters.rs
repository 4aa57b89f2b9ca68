//! A change that a master has not confirmed fails, also if a server of version 0.5 calls it a success.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::mq::{Call, ErrorKind, MqClient, MqResult, MqStream, Transport, pb};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use prost::Message;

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

#[tokio::test]
async fn a_failed_master_fails_the_call() {
    let mq = MqClient::with_transport(Arc::new(OneMasterFails));
    let put = mq.put_topic(Default::default()).await.unwrap_err();
    for error in [put, mq.reset_offsets(Default::default()).await.unwrap_err()] {
        assert_eq!(error.kind, ErrorKind::Unknown);
        assert!(error.message.contains("broker-b: disk is full; broker-a: confirmed"), "{error}");
    }
}
