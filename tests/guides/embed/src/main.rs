use flotilla_kvserver::Node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (me, peers) = (std::env::var("ADDR")?, std::env::var("PEERS")?);
    let node = Node::builder("data").addr(me).peers(peers.split(',')).start().await?;
    node.client().put("greeting", "hello").await?;
    println!("{:?}", node.client().get("greeting").await?.value);
    Ok(node.stop().await?)
}
