//! One caller for each region, with the client's default timeout. No call may fail, and each is timed.

use super::Programs;
use super::workload::{Workload, pause};
use crate::simulator::api::{Checked, ensure};
use crate::simulator::world::World;
use bytes::Bytes;
use flotilla_client::Client;
use futures::future::try_join_all;
use std::cell::Cell;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// What a scenario shares with the callers.
#[derive(Default)]
pub(in crate::simulator) struct Callers {
    pub longest_wait: Cell<Duration>,
    pub only_read: Cell<bool>,
    /// The callers pause only briefly.
    pub are_busy: Cell<bool>,
    /// The next put is so many bytes larger.
    pub padding: Cell<usize>,
}

pub(in crate::simulator) fn start(programs: &mut Programs, world: &mut World) -> Rc<Callers> {
    let (callers, regions) = (Rc::<Callers>::default(), world.regions.len() as u8);
    let shared = Rc::clone(&callers);
    programs.spawn(world, "callers", async move |work| {
        let client = work.connect().await;
        try_join_all((0..regions).map(|region| shared.call(&work, &client, region))).await.map(drop)
    });
    callers
}

impl Callers {
    async fn call(&self, work: &Workload, client: &Client, region: u8) -> Checked {
        let (key, mut expected) = (Bytes::from(vec![region, b'w']), None);
        while !work.is_closed.get() {
            if !self.only_read.get() {
                let value = work.number().to_string() + &" ".repeat(self.padding.take());
                self.time(client.put(key.clone(), expected.insert(Bytes::from(value)).clone()))
                    .await?;
            }
            let got = self.time(client.get(key.clone())).await?;
            ensure(got.value == expected, || format!("{key:?} lacks its last put"))?;
            work.count("timed calls");
            pause(if self.are_busy.get() { 100 } else { 400 }).await;
        }
        Ok(())
    }

    async fn time<T, E: Display>(
        &self,
        call: impl IntoFuture<Output = Result<T, E>>,
    ) -> Checked<T> {
        let began = Instant::now();
        let result = call.await.map_err(|error| format!("a call has failed: {error}"));
        self.longest_wait.update(|longest| longest.max(began.elapsed()));
        result
    }
}
