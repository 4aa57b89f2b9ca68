//! The seeds of `flotilla_sim::twins` on real brokers, with and without Flotilla.
//!
//! The same checks compare the twins. The twin without Flotilla must also equal the model after each event.

mod flotilla;
mod master;
mod site;
mod volume;

use flotilla_harness::{not_run, wait};
use flotilla_peers::rocketmq::{Release, Server};
use flotilla_sim::twins::events::Version;
use flotilla_sim::twins::{BrokerSet, Plan, REAL_SEEDS, Run, Step, check};
use site::Site;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::runtime::Runtime;

const LARGE_COUNTER: i64 = 20;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    RUNTIME.block_on(future)
}

fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    wait::until(Duration::from_secs(180), look).expect(what)
}

fn release(version: Version) -> Result<Release, flotilla_peers::Error> {
    Release::find(match version {
        Version::V4_9_7 => "4.9.7",
        Version::V5_3_3 => "5.3.3",
        Version::V5_5_0 => "5.5.0",
    })
}

fn compare_twins(seed: u64) {
    let plan = &Plan::draw(seed);
    let releases = release(plan.setup.broker).and(release(plan.setup.client));
    if let Err(why) = releases.and(Server::find_faketime()) {
        return not_run(why);
    }
    let [without, with] = std::thread::scope(|scope| {
        let run =
            |with_flotilla| scope.spawn(move || plan.run(&mut Site::start(plan, with_flotilla)));
        [false, true].map(run).map(|twin| twin.join().unwrap())
    });
    let (twins, model) = (check(plan, &without, &with), compare_with_model(plan, &without));
    let expected = Run::new(plan.clone(), seed).describe().join("\n");
    assert!(twins.is_ok() && model.is_ok(), "{twins:?}\n{model:?}\nIn the model:\n{expected}");
}

fn compare_with_model(plan: &Plan, real: &[Step]) -> Result<(), String> {
    let model = plan.run(&mut BrokerSet::new(plan.setup));
    // A slave of 5.3.3 counts each row that it copies. The model knows only that this makes its counters large.
    let is_inexact = plan.setup.is_replicated && plan.setup.broker == Version::V5_3_3;
    let comparable = |mut step: Step| {
        if let Some(view) = step.view.as_mut().filter(|_| is_inexact) {
            view.counters = view.counters.map(|it| it.min(LARGE_COUNTER));
        }
        step
    };
    match (0..real.len()).find(|at| comparable(real[*at].clone()) != comparable(model[*at].clone()))
    {
        Some(at) => Err(format!("event {at} gives {:?}, in the model {:?}", real[at], model[at])),
        None => Ok(()),
    }
}

macro_rules! twins {
    ($($name:ident: $index:literal,)*) => {
        const _: [usize; REAL_SEEDS.len()] = [$($index),*];
        $(
            #[test]
            fn $name() {
                compare_twins(REAL_SEEDS[$index]);
            }
        )*
    };
}

twins! {
    pair_00_is_no_worse_off_with_flotilla_long: 0,
    pair_01_is_no_worse_off_with_flotilla_long: 1,
    pair_02_is_no_worse_off_with_flotilla_long: 2,
    pair_03_is_no_worse_off_with_flotilla_long: 3,
    pair_04_is_no_worse_off_with_flotilla_long: 4,
    pair_05_is_no_worse_off_with_flotilla_long: 5,
    pair_06_is_no_worse_off_with_flotilla_long: 6,
    pair_07_is_no_worse_off_with_flotilla_long: 7,
    pair_08_is_no_worse_off_with_flotilla_long: 8,
    pair_09_is_no_worse_off_with_flotilla_long: 9,
    pair_10_is_no_worse_off_with_flotilla_long: 10,
    pair_11_is_no_worse_off_with_flotilla_long: 11,
}
