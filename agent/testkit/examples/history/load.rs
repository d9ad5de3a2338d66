//! The load generator. Each client changes or reads registers, one operation at a time, and records the history.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_history::{Change, Presence, Recorder, Request, Response, Value, read};
use fastrand::Rng;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

use crate::{api, member, vm};

/// Number of registers in use at a time.
const REGISTERS: u64 = 6;
/// Lifetime of a register before new ones replace it. Keeps the linearizability search tractable.
const REGISTER_LIFETIME_SECS: u64 = 1;
/// Minimum interval between the requests of one client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(12);
/// Ticks that a client waits after an unknown outcome. Each unknown outcome doubles the cost of the search.
const BACKOFF_TICKS: usize = 25;
/// Request timeouts to choose from, in milliseconds. The agents themselves time out after five seconds.
const REQUEST_TIMEOUTS_MS: [u64; 3] = [300, 1500, 6000];
/// How long clients wait for their last responses after the run ends.
const FINAL_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for each request of the final phase.
const MAX_WAIT: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub struct Options {
    /// An agent's socket; may be repeated
    #[arg(long = "agent", value_name = "SOCKET", required = true)]
    agents: Vec<PathBuf>,
    /// An agent's peer address; may be repeated
    #[arg(long = "member", value_name = "ADDRESS", requires = "store")]
    members: Vec<SocketAddr>,
    /// A copy of a member's store, whose identity the peer protocol clients use
    #[arg(long, value_name = "FILE")]
    store: Option<PathBuf>,
    /// Number of API clients per agent
    #[arg(long, default_value_t = 2)]
    clients: u32,
    /// Total number of peer protocol clients
    #[arg(long, default_value_t = 3)]
    member_clients: u32,
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Random seed of the clients
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Prefix of the register names; must not have been used before
    #[arg(long)]
    prefix: String,
    /// History file to write
    #[arg(long)]
    history: PathBuf,
}

/// # Errors
/// Fails if a required file or agent is missing.
pub async fn run(options: &Options) -> Result<(), String> {
    let file = |error: std::io::Error| format!("{}: {error}", options.history.display());
    let recorder = Arc::new(Recorder::append(&options.history, 1).map_err(file)?);
    let identity = options.store.as_deref().map(member::identity).transpose()?;
    let mut seeds = Rng::with_seed(options.seed);
    let begun = Instant::now();
    let mut clients = JoinSet::new();
    let mut hand_out = |number| Client {
        number,
        recorder: recorder.clone(),
        prefix: options.prefix.clone(),
        begun,
        end: begun + Duration::from_secs(options.seconds),
        pace: pace(),
        rng: seeds.fork(),
    };
    let mut number = 0;
    for socket in &options.agents {
        for _ in 0..options.clients {
            number += 1;
            clients.spawn(hand_out(number).run_on_agent(api::Client::of(socket)));
        }
    }
    for identity in identity.iter().flat_map(|identity| (0..options.member_clients).map(move |_| identity)) {
        number += 1;
        let mut client = hand_out(number);
        let members = member::Client::of(identity, &options.members, client.rng.fork());
        clients.spawn(client.run_on_members(members));
    }
    while let Some(ended) = clients.join_next().await {
        ended.map_err(|error| format!("a client failed: {error}"))?;
    }
    Ok(())
}

fn pace() -> Interval {
    let mut pace = interval(REQUEST_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}

struct Client {
    number: u32,
    recorder: Arc<Recorder>,
    prefix: String,
    begun: Instant,
    end: Instant,
    pace: Interval,
    rng: Rng,
}

impl Client {
    async fn run_on_agent(mut self, mut agent: api::Client) {
        while Instant::now() < self.end {
            self.pace.tick().await;
            if !agent.is_connected().await {
                continue;
            }
            let id = self.recorder.next_id();
            let request = if self.rng.u8(..3) == 0 { self.choose_read() } else { self.choose_change(id) };
            let request_timeout =
                Duration::from_millis(self.rng.choice(REQUEST_TIMEOUTS_MS).expect("the list is not empty"));
            let request_timeout = request_timeout.min(self.left());
            self.recorder.record_request(id, self.number, &request);
            match timeout(request_timeout, agent.send(&request)).await.ok().flatten() {
                Some(response) => self.recorder.record_response(id, response),
                None => self.back_off().await,
            }
        }
    }

    async fn run_on_members(mut self, mut members: member::Client) {
        while Instant::now() < self.end {
            self.pace.tick().await;
            let id = self.recorder.next_id();
            let request = self.choose_change(id);
            let Request::Change { register, change } = &request else { continue };
            self.recorder.record_request(id, self.number, &request);
            let response = timeout(self.left(), members.send(register, *change)).await.ok().flatten();
            let is_certain = response.as_ref().is_some_and(|response| *response != Response::Nothing);
            match response {
                Some(response) => self.recorder.record_response(id, response),
                None => self.back_off().await,
            }
            if is_certain
                && self.rng.u8(..4) == 0
                && let Some(response) = members.resend(register, *change).await
            {
                self.recorder.record_response(id, response);
            }
        }
    }

    /// Returns the time remaining to wait for a response.
    fn left(&self) -> Duration {
        (self.end + FINAL_RESPONSE_TIMEOUT).saturating_duration_since(Instant::now())
    }

    async fn back_off(&mut self) {
        for _ in 0..BACKOFF_TICKS {
            self.pace.tick().await;
        }
    }

    /// Picks a register that is in use, or was just before.
    fn choose_register(&mut self) -> String {
        let life = self.begun.elapsed().as_secs() / REGISTER_LIFETIME_SECS;
        let life = life.saturating_sub(u64::from(self.rng.u8(..5) == 0));
        let number = self.rng.u64(..REGISTERS);
        self.name(life, number)
    }

    fn name(&self, life: u64, number: u64) -> String {
        format!("{}-{life}-{number}", self.prefix)
    }

    fn choose_read(&mut self) -> Request {
        if self.rng.bool() {
            return Request::Read { registers: vec![self.choose_register()] };
        }
        let life = self.begun.elapsed().as_secs() / REGISTER_LIFETIME_SECS;
        let lives = life.saturating_sub(1)..=life;
        let registers = lives.flat_map(|life| (0..REGISTERS).map(move |number| (life, number)));
        Request::Read { registers: registers.map(|(life, number)| self.name(life, number)).collect() }
    }

    fn choose_change(&mut self, id: u64) -> Request {
        let register = self.choose_register();
        let value = Value { content: vm::MIN_CONTENT + id, running: self.rng.bool() };
        let change = match self.rng.u8(..10) {
            0..3 => Change::Put { value, must: Some(Presence::Absent) },
            3..5 => Change::Put { value, must: None },
            5..6 => Change::Put { value, must: Some(Presence::Present) },
            6..8 => Change::SetRunning { running: value.running },
            _ => Change::Remove,
        };
        Request::Change { register, change }
    }
}

#[derive(clap::Args)]
pub struct CloseOptions {
    /// An agent's socket; may be repeated
    #[arg(long = "agent", value_name = "SOCKET", required = true)]
    agents: Vec<PathBuf>,
    /// History file to append to
    #[arg(long)]
    history: PathBuf,
}

/// Records a read of every register through every agent, then removes all registers without recording that.
///
/// # Errors
/// Fails if an agent does not respond.
pub async fn close(options: &CloseOptions) -> Result<(), String> {
    let operations = read(&options.history)?;
    let names = operations.iter().flat_map(|operation| operation.registers().iter().cloned());
    let registers: Vec<String> = names.collect::<BTreeSet<_>>().into_iter().collect();
    let next = operations.iter().map(|operation| operation.id).max().unwrap_or(0) + 1;
    let recorder = Recorder::append(&options.history, next).map_err(|error| error.to_string())?;
    let all = Request::Read { registers: registers.clone() };
    for socket in &options.agents {
        let id = recorder.next_id();
        recorder.record_request(id, 0, &all);
        recorder.record_response(id, retry_until_response(&mut api::Client::of(socket), &all).await?);
    }
    let mut agent = api::Client::of(&options.agents[0]);
    for register in registers {
        retry_until_response(&mut agent, &Request::Change { register, change: Change::Remove }).await?;
    }
    Ok(())
}

/// Retries a request until it gets a definite response.
async fn retry_until_response(agent: &mut api::Client, request: &Request) -> Result<Response, String> {
    let begun = Instant::now();
    let mut pace = pace();
    loop {
        pace.tick().await;
        if agent.is_connected().await {
            match agent.send(request).await {
                None | Some(Response::Nothing) => {}
                Some(response) => return Ok(response),
            }
        }
        if begun.elapsed() > MAX_WAIT {
            return Err(format!("no agent responded to {request:?} within {MAX_WAIT:?}"));
        }
    }
}
