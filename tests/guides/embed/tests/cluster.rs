use flotilla_kvserver::TestCluster;
use std::time::Duration;

#[tokio::test]
async fn orders_are_counted_through_faults() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = TestCluster::start(3).await?;
    let client = cluster.client().with_timeout(Duration::from_secs(60));

    cluster.stop(0).await?; // Node 0 first hands its leaderships over.
    assert_eq!(client.add("orders", 1).await?, 1);
    cluster.restart(0).await?;

    cluster.crash(1).await?; // Node 1 ends at once.
    assert_eq!(client.add("orders", 1).await?, 2);
    cluster.restart(1).await?;

    cluster.partition(&[2]); // Node 2 reaches neither 0 nor 1.
    assert_eq!(client.add("orders", 1).await?, 3);
    cluster.heal();
    Ok(())
}
