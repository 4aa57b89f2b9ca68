//! A scan workload on top of the client crate: one task adds keys all over the key space, another one
//! scans it, part by part. Every scan must be in order, and have each key that was acknowledged before it began.

use bytes::Bytes;
use flotilla_client::{Client, Error};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;

const ADD_PAUSE: Duration = Duration::from_millis(10);
const SCAN_PAUSE: Duration = Duration::from_millis(20);

/// The running workload.
pub struct ScanWorkload {
    set: Arc<Set>,
    adder: JoinHandle<()>,
    scanner: JoinHandle<usize>,
}

#[derive(Default)]
struct Set {
    stopped: AtomicBool,
    acknowledged: Mutex<Vec<Bytes>>,
    refused: Mutex<Vec<Bytes>>,
}

impl ScanWorkload {
    /// Starts both tasks on the current tokio runtime.
    #[must_use]
    pub fn start(client: &Client) -> ScanWorkload {
        let set = Arc::new(Set::default());
        let adder = tokio::spawn(add(client.clone(), Arc::clone(&set)));
        let (client, own) = (client.clone(), Arc::clone(&set));
        let scanner = tokio::spawn(async move {
            let (mut scans, mut first) = (0, 0_u8);
            while !own.stopped.load(Ordering::Relaxed) {
                first = first.wrapping_add(37);
                let end = Vec::from_iter(first.checked_add(16));
                scans += usize::from(scan(&client, &own, &[first], &end).await.is_ok());
                tokio::time::sleep(SCAN_PAUSE).await;
            }
            scans
        });
        ScanWorkload { set, adder, scanner }
    }

    /// Stops the tasks and scans once more. Returns the number of keys and of scans.
    ///
    /// # Panics
    /// When a scan was wrong, or none succeeded.
    pub async fn stop_and_check(self, client: &Client) -> (usize, usize) {
        self.set.stopped.store(true, Ordering::Relaxed);
        self.adder.await.expect("adding does not panic");
        let scans = self.scanner.await.expect("every scan is right");
        scan(client, &self.set, &[], &[]).await.expect("the last scan");
        let keys = self.set.acknowledged.lock().len();
        assert!(keys > 0 && scans > 0, "{keys} keys, {scans} scans");
        (keys, scans)
    }
}

async fn add(client: Client, set: Arc<Set>) {
    for number in (0_u32..).take_while(|_| !set.stopped.load(Ordering::Relaxed)) {
        let key =
            Bytes::from([&number.wrapping_mul(0x9e37_79b9).to_be_bytes()[..], b"set"].concat());
        match client.put(key.clone(), "").await {
            Ok(_) => set.acknowledged.lock().push(key),
            Err(Error::Unknown { .. }) => {}
            Err(_) => set.refused.lock().push(key),
        }
        tokio::time::sleep(ADD_PAUSE).await;
    }
}

async fn scan(client: &Client, set: &Set, start: &[u8], end: &[u8]) -> Result<(), Error> {
    let inside = |key: &Bytes| key >= start && (end.is_empty() || key < end);
    let mut expected = set.acknowledged.lock().clone();
    expected.retain(inside);
    let records = client.scan(start.to_vec(), end.to_vec(), 0).await?;
    assert!(records.iter().all(|record| inside(&record.key)), "a scan leaves its range");
    assert!(records.is_sorted_by(|a, b| a.key < b.key), "a scan repeats a key, or is not in order");
    let found: BTreeSet<Bytes> = records.into_iter().map(|record| record.key).collect();
    assert_eq!(
        expected.iter().find(|key| !found.contains(*key)),
        None,
        "acknowledged, and missing"
    );
    assert_eq!(
        set.refused.lock().iter().find(|key| found.contains(*key)),
        None,
        "refused, and there"
    );
    Ok(())
}
