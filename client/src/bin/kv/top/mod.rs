//! `top`: the cluster at a glance.

use clap::Args;
use flotilla_client::escape::printable;
use flotilla_client::{Client, json, pb};

use crate::failure::Failure;
use crate::output::Output;
use crate::tables;

/// Regions and operators that are printed; `regions --hot` and `operators` have more.
const ROWS_MAX: usize = 10;

#[derive(Args, Debug)]
pub struct TopArgs {
    /// Print plain tables and end; so it does without a terminal, and one object with --json
    #[arg(long)]
    once: bool,
}

pub async fn run(client: &Client, _args: &TopArgs, out: &mut Output) -> Result<(), Failure> {
    let overview = client.scheduling().overview().await?;
    if out.json {
        return out.object(&json::overview(&overview));
    }
    print(&overview, out)
}

fn print(overview: &pb::Overview, out: &mut Output) -> Result<(), Failure> {
    out.line(&tables::summary(overview))?;
    for alert in &overview.alerts {
        out.line(&format!("alert: {}", printable(alert)))?;
    }
    out.line("")?;
    tables::stores(&overview.stores).print(out)?;
    for mut cells in [tables::busiest(&overview.busiest), tables::operators(&overview.operators)] {
        cells.rows.truncate(ROWS_MAX);
        if !cells.rows.is_empty() {
            out.line("")?;
            cells.print(out)?;
        }
    }
    Ok(())
}
