//! Runs complete agents with fake units in one process, for scale tests with hundreds of hosts on one machine.
//!
//! Each line of standard input is the path of one agent's configuration. All agents exit at the end of the input.

use std::path::Path;

use blixard_daemon::agent::{self, AgentOptions};
use blixard_daemon::config::Config;
use blixard_testkit::fake_units::FakeUnits;
use tokio::sync::mpsc;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    blixard_daemon::telemetry::start();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    for line in std::io::stdin().lines() {
        let config = Config::load(Path::new(&line?))?;
        let units = FakeUnits::default();
        runtime.spawn(async move {
            let (_tell, mut told) = mpsc::channel(1);
            let connect = move |_| std::future::ready(Ok(units.clone()));
            if let Err(error) = Box::pin(agent::serve(config, AgentOptions::default(), connect, &mut told)).await {
                eprintln!("an agent has exited: {}", blixard_sys::error_chain(&error));
            }
        });
    }
    std::process::exit(0)
}
