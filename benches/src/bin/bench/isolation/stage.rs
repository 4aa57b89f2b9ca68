//! The cluster of one row: three stores with the defaults of 16 cores, on a disk that can be slow.
//!
//! The *working region* has all keys below `z1`, and the first store leads it. Each store also
//! leads the region of one of the [`BYSTANDERS`]. All schedulers are off.

use super::probe::Probe;
use super::require;
use bytes::Bytes;
use flotilla_benches::{Error, regions, status};
use flotilla_client::Client;
use flotilla_client::pb::Region;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::faulty_disk::FaultyDisk;
use flotilla_harness::{cores, wait};
use std::path::Path;
use std::time::Duration;

/// The limit for a call, and for a change of the cluster.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// A key of the working region.
pub(super) const WORKING_KEY: &str = "a";
/// The first keys of the other regions, by the index of the store that leads them.
pub(super) static BYSTANDERS: [Bytes; 3] =
    [Bytes::from_static(b"z1"), Bytes::from_static(b"z2"), Bytes::from_static(b"z3")];
const READ_DELAY: Duration = Duration::from_millis(1);
const BYSTANDER_PUTS_PER_SECOND: u32 = 50;
/// The different values of a fill: more than a block holds.
const NOISE_VALUES: usize = 64;
/// Time for the work that follows a start.
const SETTLE: Duration = Duration::from_secs(1);

/// What the command line sets for all rows.
pub(super) struct Setup {
    pub(super) programs: Option<&'static Path>,
    /// The stores' settings, as TOML.
    pub(super) settings: String,
    pub(super) seconds: u64,
}

impl Setup {
    /// The length of a control or a case.
    pub(super) fn window(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// A running cluster. Dropping it kills its processes.
pub(super) struct Stage {
    /// The client whose work disturbs.
    pub(super) client: Client,
    /// The client of the probes, with connections of its own.
    pub(super) bystander: Client,
    pub(super) disk: FaultyDisk,
    pub(super) cluster: Cluster,
}

impl Stage {
    /// Starts a cluster with the regions of `options`, and with any leaders.
    pub(super) async fn start_with(setup: &Setup, options: Options) -> Stage {
        let settings: &str = format!("{}\n{}", options.settings, setup.settings).leak();
        let mut cluster = Cluster::new(Options { settings, release: setup.programs, ..options });
        let disk = FaultyDisk::new(cluster.dir());
        for index in cluster.store_indexes() {
            cluster.store(index).set_cores(cores::MANY);
            cluster.store(index).set_disk(&disk);
        }
        cluster.placement().start();
        cluster.start_stores();
        cluster.wait_serving().await;
        let client = cluster.client().await.with_timeout(WAIT_MAX);
        let bystander = cluster.client().await.with_timeout(WAIT_MAX);
        Stage { client, bystander, disk, cluster }
    }

    /// Starts a cluster with the working region and the bystanders. `settings` has dotted keys.
    pub(super) async fn start(setup: &Setup, settings: &'static str) -> Result<Stage, Error> {
        let options = Options { regions: 1, settings, ..Options::separate() };
        let stage = Stage::start_with(setup, options).await;
        stage.stop_schedulers().await?;
        let split = async || stage.client.scheduling().split_at(BYSTANDERS.clone()).await;
        wait::until_async(WAIT_MAX, split).await?;
        stage.seat_leaders().await?;
        Ok(stage)
    }

    pub(super) async fn stop_schedulers(&self) -> Result<(), Error> {
        for scheduler in self.client.scheduling().policy().await?.schedulers {
            self.client.scheduling().switch(&scheduler.name, false).await?;
        }
        Ok(())
    }

    /// Writes the records `0..count` of `prefix`.
    pub(super) async fn fill(&self, prefix: &str, count: u64, bytes: usize) -> Result<(), Error> {
        // A leader reads about 2 MiB of files to estimate the size of its region. If the values
        // compressed well, that would bring all of them into its cache.
        let mut noise = vec![0_u8; NOISE_VALUES * bytes];
        rand::fill(&mut noise[..]);
        let noise = Bytes::from(noise);
        let record = |number: u64| {
            let start = number as usize % NOISE_VALUES * bytes;
            (key(prefix, number), noise.slice(start..start + bytes))
        };
        regions::fill(&self.client, count, record).await
    }

    /// Restarts the stores, which empties their caches. From then on, a disk read takes 1 ms.
    /// `records` is the number of records that were written.
    pub(super) async fn make_cold(&mut self, records: u64) -> Result<(), Error> {
        // A start replays into the memtable what no checkpoint has.
        for index in self.cluster.store_indexes() {
            let is_on_disk = async || -> Result<(), Error> {
                let written = self.metric(index, "flotilla_kv_checkpoint_records_total").await?;
                let left = self.metric(index, "flotilla_kv_table_bytes").await?;
                let seen = format!("checkpoints have {written} records, and lack {left} bytes");
                require(written >= records && left == 0, seen)
            };
            wait::until_async(WAIT_MAX, is_on_disk).await?;
        }
        for index in self.cluster.store_indexes() {
            let status = self.cluster.store(index).terminate();
            require(status.success(), format!("a store ended with {status}"))?;
        }
        self.cluster.start_stores();
        self.cluster.wait_serving().await;
        self.seat_leaders().await?;
        self.disk.set_table_read_delay(READ_DELAY);
        self.puts(&BYSTANDERS).during(SETTLE).await.map(drop)
    }

    async fn seat_leaders(&self) -> Result<(), Error> {
        self.lead(WORKING_KEY.into(), 0).await?;
        for (index, key) in (0..).zip(&BYSTANDERS) {
            self.lead(key.clone(), index).await?;
        }
        Ok(())
    }

    /// Makes the store with this index the leader of the region of `key`.
    pub(super) async fn lead(&self, key: Bytes, index: u16) -> Result<(), Error> {
        let address = self.cluster.store_address(index);
        let attempt = async || -> Result<(), Error> {
            let region = self.region_of(&key).await?;
            if self.leads(index, region.region).await {
                return Ok(());
            }
            let stores = self.client.routes().await?.stores;
            let store = stores.iter().find(|it| it.address == address).map(|it| it.store);
            if let Some(replica) = region.replicas.iter().find(|it| Some(it.store) == store) {
                self.client.admin().transfer_leader(region.group, replica.replica).await?;
            }
            let leads = self.leads(index, region.region).await;
            require(leads, format!("{address} does not lead region {}", region.region))
        };
        Ok(wait::until_async(WAIT_MAX, attempt).await?)
    }

    /// Asks the store itself, because placement learns of a new leader later.
    pub(super) async fn leads(&self, index: u16, region: u64) -> bool {
        let page = status::read(&self.cluster.listen_address(index)).await.unwrap_or_default();
        status::replicas(&page).iter().any(|replica| {
            let role = replica["role"].as_str().unwrap_or_default();
            replica["region"] == region && role.eq_ignore_ascii_case("leader")
        })
    }

    pub(super) async fn region_of(&self, key: &[u8]) -> Result<Region, Error> {
        let all = self.client.routes().await?.regions;
        let region = all.into_iter().find(|region| regions::holds(region, key));
        region.ok_or_else(|| Error::Cluster(format!("no region has {}", key.escape_ascii())))
    }

    /// How many keys and ranges the store with this index has loaded from the disk.
    pub(super) async fn loads(&self, index: u16) -> Result<u64, Error> {
        self.metric(index, "flotilla_kv_loads_total").await
    }

    async fn metric(&self, index: u16, name: &str) -> Result<u64, Error> {
        let address = self.cluster.listen_address(index);
        let missing = || Error::Cluster(format!("the store at {address} does not report {name}"));
        Ok(status::metric(&address, name).await.ok_or_else(missing)? as u64)
    }

    /// Fails unless that store has made `least` loads since it had made `before`.
    pub(super) async fn require_loads(
        &self,
        index: u16,
        before: u64,
        least: u64,
    ) -> Result<(), Error> {
        let (loads, number) = (self.loads(index).await?.saturating_sub(before), index + 1);
        let seen = format!("store {number} made {loads} loads, and at least {least} were expected");
        require(loads >= least, seen)
    }

    /// The bystander's puts of `keys`.
    pub(super) fn puts<'a>(&'a self, keys: &'a [Bytes]) -> Probe<'a> {
        Probe { client: &self.bystander, keys, per_second: BYSTANDER_PUTS_PER_SECOND, writes: true }
    }
}

/// A key of the working region, if `prefix` is below `z`.
pub(super) fn key(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}{number:09}").into()
}
