//! Regions that split, merge and move under a client, and servers that know only some of them.

use flotilla_client::pb::error::Kind;
use flotilla_client::{Client, Done, Rpc, pb};

use crate::pipeline::wait_for_all;
use crate::server::{ClusterState, FakeCluster, Fault, listen, refusal};

impl ClusterState {
    fn holder(&self, key: &str) -> usize {
        self.regions.iter().rposition(|region| region.start <= key).unwrap()
    }

    /// The new region is led where its parent is, which the routes do not tell yet.
    fn split(&mut self, key: &str) {
        let (at, id) = (self.holder(key), self.leaders.len() as u64 + 1);
        let parent = &mut self.regions[at];
        parent.epoch.as_mut().unwrap().version += 1;
        let start = key.to_owned().into();
        let child = pb::Region { region: id, group: id, start, leader_store: 0, ..parent.clone() };
        parent.end = child.start.clone();
        self.leaders.insert(id, self.leaders[&parent.region]);
        self.regions.insert(at + 1, child);
    }

    /// Merges the region of `key` into its left neighbour.
    fn merge(&mut self, key: &str) {
        let at = self.holder(key);
        let right = self.regions.remove(at);
        let left = &mut self.regions[at - 1];
        let epoch = left.epoch.as_mut().unwrap();
        epoch.version = epoch.version.max(right.epoch.unwrap().version) + 1;
        left.end = right.end;
    }

    /// Adds or removes a border now and then.
    fn churn(&mut self) {
        if self.requests_seen.is_multiple_of(3) {
            let key = ["c", "p", "h", "m", "u"][self.requests_seen as usize / 5 % 5];
            match self.regions[self.holder(key)].start == key {
                true => self.merge(key),
                false => self.split(key),
            }
        }
    }
}

async fn start() -> (FakeCluster, Client) {
    let fake = FakeCluster::start().await;
    let client = Client::connect(&fake.addresses[..1]).await.unwrap();
    fake.set(|state| state.lookups = 0);
    (fake, client)
}

#[tokio::test]
async fn the_try_after_a_split_needs_no_lookup_and_goes_to_the_parents_leader() {
    let (fake, client) = start().await;
    fake.set(|state| state.split("g"));
    assert_eq!(client.put("h", "1").await.unwrap().region, 3);
    assert_eq!(fake.read(|state| (state.requests_seen, state.lookups)), (2, 0));
}

#[tokio::test]
async fn a_new_region_that_does_not_serve_yet_is_waited_for_where_it_is() {
    let (fake, client) = start().await;
    fake.set(|state| state.split("g"));
    let regions = fake.read(|state| state.regions.clone());
    let split = pb::Error { regions, ..refusal(Kind::EpochNotMatch) };
    let refusals = [split, refusal(Kind::EpochNotMatch), refusal(Kind::NotLeader)];
    fake.script(1, refusals.map(Fault::Refuse));
    assert_eq!(client.put("h", "1").await.unwrap().region, 3);
    assert_eq!(fake.read(|state| (state.requests_seen, state.lookups)), (4, 0));
}

#[tokio::test]
async fn bug_33_no_stale_route_pins_a_client_after_the_whole_cluster_restarted() {
    let kept = listen();
    let mut before = FakeCluster::start_on([kept.try_clone().unwrap(), listen(), listen()]).await;
    let client = Client::connect(&before.addresses).await.unwrap();
    client.scan("", "", 0).await.unwrap();
    for store in 1..=3 {
        before.kill(store).await;
    }
    // Other regions, leaders and addresses; the one address that is left is another store's.
    let after = FakeCluster::start_on([listen(), listen(), kept]).await;
    after.set_leader(1, 2);
    after.set(|state| {
        state.split("g");
        state.merge("m");
    });
    after.set_leader(3, 1);
    assert_eq!(client.get("z").await.unwrap().region, 3);
    assert_eq!(client.get("a").await.unwrap().region, 1);
}

#[tokio::test]
async fn a_region_or_a_store_that_is_gone_is_got_around() {
    // The leader's store has lost its replica, and all routes still name it.
    let (fake, client) = start().await;
    fake.always(1, Fault::Refuse(refusal(Kind::EpochNotMatch)));
    fake.set_leader(1, 3);
    client.put("a", "1").await.unwrap();

    // The region is merged away, and the client's only address never hears of it.
    let (fake, client) = start().await;
    fake.set(|state| {
        state.known.insert(1, state.regions.clone());
        state.merge("m");
    });
    assert_eq!(client.put("z", "1").await.unwrap().region, 1);

    // That address is dead, too.
    let (mut fake, client) = start().await;
    fake.kill(1).await;
    fake.set_leader(1, 2);
    fake.set(|state| state.split("g"));
    assert_eq!(client.put("h", "1").await.unwrap().region, 3);
}

#[tokio::test]
async fn a_split_that_a_recovery_has_undone_is_forgotten() {
    let (fake, client) = start().await;
    let before = fake.read(|state| state.regions.clone());
    fake.set(|state| state.split("g"));
    client.routes().await.unwrap();
    fake.set(|state| state.regions = before);
    assert_eq!(client.put("h", "1").await.unwrap().region, 1);
}

#[tokio::test]
async fn routes_are_put_together_from_pages_and_from_servers_that_know_a_part() {
    for page in [None, Some(1), Some(3)] {
        let fake = FakeCluster::start().await;
        fake.set(|state| {
            ["c", "f", "i", "p", "t"].into_iter().for_each(|key| state.split(key));
            state.routes_page = page;
            for store in 0..3 {
                let own = state.regions.iter().skip(store).step_by(3).cloned().collect();
                state.known.insert(store as u64 + 1, own);
            }
        });
        let all = fake.read(|state| state.regions.clone());
        let client = Client::connect(&fake.addresses[1..2]).await.unwrap();
        assert_eq!(client.put("q", "1").await.unwrap().region, all[5].region);
        assert_eq!(client.routes().await.unwrap().regions, all);
        assert_eq!(client.routes_in("d", "m").await.unwrap().regions, all[1..4]);
        fake.set(|state| drop(state.known.insert(3, Vec::new())));
        assert_eq!(client.routes().await.unwrap().regions.len(), 5, "nobody knows the others");
    }
}

#[tokio::test]
async fn a_border_that_moves_between_two_pages_leaves_no_gap() {
    let (fake, client) = start().await;
    fake.set(|state| {
        state.routes_page = Some(1);
        state.change = Some(|state| {
            if state.lookups == 2 {
                state.split("g");
                state.merge("m");
            }
        });
    });
    assert_eq!(client.routes().await.unwrap().regions, fake.read(|state| state.regions.clone()));
}

#[tokio::test]
async fn batches_and_scans_see_every_key_once_while_borders_come_and_go() {
    let keys: Vec<_> = ('a'..='z').flat_map(|c| [format!("{c}"), format!("{c}1")]).collect();
    for rpc in [Rpc::Stream, Rpc::Unary] {
        let fake = FakeCluster::start().await;
        let client = Client::builder().rpc(rpc).connect(&fake.addresses).await.unwrap();
        fake.set(|state| state.change = Some(ClusterState::churn));
        fake.set(|state| state.scan_page = 3);
        let mut pipeline = client.pipeline();
        for round in 1..=3 {
            let value = |tag: u64| format!("{tag} {round}");
            (0..).zip(&keys).for_each(|(tag, key)| pipeline.put(tag, key.clone(), value(tag)));
            assert!(wait_for_all(&mut pipeline).await.values().all(Result::is_ok));
            assert!(keys.iter().all(|key| fake.writes_of(key) == round));
            (0..).zip(&keys).for_each(|(tag, key)| pipeline.get(tag, key.clone()));
            for (tag, result) in wait_for_all(&mut pipeline).await {
                let Ok(Done::Got(got)) = result else { panic!("{tag}: {result:?}") };
                assert_eq!(got.value.unwrap(), value(tag));
            }
            let scanned = client.scan("", "", 0).await.unwrap();
            assert!(scanned.iter().map(|record| &record.key).eq(&keys), "{scanned:?}");
        }
        assert!(fake.read(|state| state.leaders.len()) > 6, "regions were split");
    }
}
