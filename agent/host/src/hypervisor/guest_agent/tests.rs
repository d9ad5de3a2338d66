use std::collections::BTreeMap;
use std::fmt::Display;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use socket2::{Domain, SockAddr, Socket, Type};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct GuestState {
    pub is_frozen: bool,
    pub clock_lag: Duration,
    /// The commands that were executed.
    pub commands: Vec<String>,
    /// Replaces the response to a command, which still takes effect.
    responses: BTreeMap<String, String>,
    /// Precedes the next response.
    unread: Vec<u8>,
}

/// A guest agent that serves one client at a time, as QEMU does.
pub struct FakeGuest {
    directory: tempfile::TempDir,
    state: Arc<Mutex<GuestState>>,
}

impl FakeGuest {
    pub fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(directory.path().join(GUEST_AGENT_SOCKET)).unwrap();
        let state = Arc::<Mutex<GuestState>>::default();
        let served = Arc::clone(&state);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                for line in BufReader::new(&client).split(b'\n').map_while(Result::ok) {
                    let request = serde_json::from_slice(line.trim_prefix(&[DELIMITER])).unwrap();
                    let response = served.lock().unwrap().execute(&request);
                    _ = (&client).write_all(&response);
                }
            }
        });
        Self { directory, state }
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn state(&self) -> MutexGuard<'_, GuestState> {
        self.state.lock().unwrap()
    }

    pub fn respond(&self, command: &str, response: impl Display) {
        self.state().responses.insert(command.to_owned(), response.to_string());
    }

    fn connect(&self) -> GuestAgent {
        GuestAgent::connect(self.directory(), TIMEOUT).unwrap()
    }
}

impl GuestState {
    fn execute(&mut self, request: &Value) -> Vec<u8> {
        let command = request["execute"].as_str().unwrap();
        self.commands.push(command.to_owned());
        let mut response = std::mem::take(&mut self.unread);
        match command {
            "guest-sync-delimited" => response.push(DELIMITER),
            "guest-fsfreeze-freeze" => self.is_frozen = true,
            "guest-fsfreeze-thaw" => self.is_frozen = false,
            "guest-set-time" => self.clock_lag = Duration::ZERO,
            _ => {}
        }
        let value = match command {
            "guest-sync-delimited" => request["arguments"]["id"].clone(),
            "guest-fsfreeze-status" => json!(if self.is_frozen { "frozen" } else { "thawed" }),
            "guest-get-time" => json!(wall_clock().saturating_sub(self.clock_lag).as_nanos()),
            "guest-exec" => json!({ "pid": 7 }),
            _ => json!({}),
        };
        let text = self.responses.get(command).cloned().unwrap_or_else(|| json!({ "return": value }).to_string());
        [response, text.into_bytes(), b"\n".to_vec()].concat()
    }
}

fn refusal(reason: &str) -> Value {
    json!({ "error": { "class": "GenericError", "desc": reason } })
}

#[test]
fn the_next_client_thaws_what_a_dead_one_has_frozen() {
    let guest = FakeGuest::start();
    guest.connect().freeze().unwrap();
    assert!(guest.state().is_frozen);
    guest.connect();
    assert!(!guest.state().is_frozen);
}

#[test]
fn responses_to_earlier_clients_are_skipped() {
    let guest = FakeGuest::start();
    guest.state().unread = b"{\"return\": \"frozen\"}\n\xff{\"return\": 1}\n{\"retu".to_vec();
    assert_eq!(guest.connect().start_command("true").unwrap(), 7);
    assert!(!guest.state().commands.iter().any(|command| command == "guest-fsfreeze-thaw"));
}

#[test]
fn a_guest_without_an_agent_times_out_however_many_clients_wait() {
    let directory = tempfile::tempdir().unwrap();
    let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
    listener.bind(&SockAddr::unix(directory.path().join(GUEST_AGENT_SOCKET)).unwrap()).unwrap();
    listener.listen(1).unwrap();
    for _ in 0..4 {
        let connected = GuestAgent::connect(directory.path(), Duration::from_millis(20));
        assert!(matches!(connected, Err(GuestAgentError::Unreachable(_))));
    }
}

#[test]
fn oversized_endless_and_malformed_responses_are_invalid() {
    let limit = limits::GUEST_AGENT_RESPONSE.max;
    let oversized = json!({ "return": [{ "name": "x".repeat(limit) }] }).to_string();
    let nested = format!("{{\"return\": {}", "[".repeat(100_000));
    for response in [&oversized, &nested, "{\"return\": 1}", "\0"] {
        let guest = FakeGuest::start();
        guest.respond("guest-network-get-interfaces", response);
        assert!(matches!(guest.connect().interfaces(), Err(GuestAgentError::Invalid)));
    }
    let guest = FakeGuest::start();
    guest.state().unread = [&[b'x'; 999][..], b"\n"].concat().repeat(limit / 900);
    assert!(matches!(GuestAgent::connect(guest.directory(), TIMEOUT), Err(GuestAgentError::Invalid)));
}

#[test]
fn mutated_responses_cause_no_panic() {
    let seed = std::env::var("BLIXARD_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let samples = [
        r#"{"return":[{"hardware-address":"02:00:00:00:00:01","ip-addresses":[{"ip-address":"10.0.0.5"}]}]}"#,
        r#"{"return":{"exited":true,"signal":9,"err-data":"bm8K"}}"#,
        r#"{"return":18446744073709551615}"#,
    ];
    let guest = FakeGuest::start();
    let mut agent = guest.connect();
    for _ in 0..300 {
        let mut text = samples[random.usize(..samples.len())].to_owned();
        let at = random.usize(..text.len());
        text.replace_range(at..=at, ["", "9", "-", "\"", "é", "null"][random.usize(..6)]);
        for command in ["guest-network-get-interfaces", "guest-exec-status", "guest-get-time"] {
            guest.respond(command, &text);
        }
        let errors = [agent.interfaces().err(), agent.command_exit(7).err(), agent.set_clock().err()];
        assert!(errors.iter().flatten().all(|error| matches!(error, GuestAgentError::Invalid)), "{text}");
    }
}

#[test]
fn the_text_of_a_refusal_is_short_and_has_no_control_characters() {
    let guest = FakeGuest::start();
    guest.respond("guest-exec", refusal(&"\u{1b}[2J\n".repeat(10_000)));
    let text = guest.connect().start_command("true").unwrap_err().to_string();
    assert!(text.len() < 2 * MAX_REASON_BYTES && !text.contains(char::is_control), "{text:?}");
}

#[test]
fn only_valid_addresses_of_interfaces_with_a_mac_address_are_returned() {
    let guest = FakeGuest::start();
    let addresses = json!([{ "ip-address": "10.0.0.5" }, { "ip-address": "<b>" }]);
    let interfaces = json!([
        { "hardware-address": "02:00:00:00:00:AB", "ip-addresses": addresses },
        { "name": "wg0", "ip-addresses": addresses },
    ]);
    guest.respond("guest-network-get-interfaces", json!({ "return": interfaces }));
    let expected = GuestInterface { mac: "02:00:00:00:00:ab".to_owned(), addresses: vec![[10, 0, 0, 5].into()] };
    assert_eq!(guest.connect().interfaces().unwrap(), [expected]);
}

#[test]
fn only_a_wrong_clock_is_stepped_and_a_missing_hwclock_is_no_error() {
    let guest = FakeGuest::start();
    guest.respond("guest-set-time", refusal("hwclock failed"));
    let steps = || guest.state().commands.iter().filter(|command| *command == "guest-set-time").count();
    guest.connect().set_clock().unwrap();
    assert_eq!(steps(), 0);
    guest.state().clock_lag = Duration::from_secs(600);
    guest.connect().set_clock().unwrap();
    assert_eq!(steps(), 1);
    guest.respond("guest-get-time", json!({ "return": 0 }));
    assert!(guest.connect().set_clock().unwrap_err().to_string().contains("hwclock"));
}

#[test]
fn a_guest_that_refuses_the_thaw_is_known_to_be_frozen() {
    let guest = FakeGuest::start();
    guest.connect().freeze().unwrap();
    guest.respond("guest-fsfreeze-thaw", refusal("the command has been disabled"));
    assert!(matches!(GuestAgent::connect(guest.directory(), TIMEOUT), Err(GuestAgentError::Frozen(_))));
}

#[test]
fn the_freeze_of_an_earlier_run_needs_no_thaw() {
    let guest = FakeGuest::start();
    let marker = std::fs::File::create(guest.directory().join(FREEZE_MARKER)).unwrap();
    assert!(unconfirmed_freeze(guest.directory()).is_some());
    marker.set_modified(UNIX_EPOCH).unwrap();
    assert_eq!(unconfirmed_freeze(guest.directory()), None);
}
