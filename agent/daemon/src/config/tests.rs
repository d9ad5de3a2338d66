use proptest::prelude::*;

use super::*;

const GOOD: &str = r#"
[node]
name = "alpha"

[cluster]
servers = ["alpha@192.168.1.1:7420", "beta@[fd00::2]:7420", "gamma@gamma.lan:7420"]
secret_file = "/run/secret"
"#;

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(Path::new("config.toml"), text).map_err(|error| error.to_string())
}

#[test]
fn unset_options_have_their_documented_defaults() {
    let config = parse(GOOD).unwrap();
    assert_eq!(config.node.listen.to_string(), "[::]:7420");
    assert_eq!(config.advertised().to_string(), "alpha@192.168.1.1:7420");
    let machine = Resources { cpus: 4, memory_mib: 4096, disk_mib: 2048 };
    assert_eq!(config.allocatable(machine), Resources { cpus: 4, memory_mib: 3584, disk_mib: 1024 });
}

#[test]
fn the_relay_uses_the_addresses_of_the_agent_or_those_of_a_storage_network() {
    let addresses = |table: &str| {
        let config = parse(&format!("{GOOD}[relay]\n{table}"))?;
        Ok::<_, String>(format!("{} {}", config.relay_listen(), config.relay_address()))
    };
    for (table, expected) in [
        ("", "[::]:7424 192.168.1.1:7424"),
        ("port = 9000\nbandwidth_mib = 50", "[::]:9000 192.168.1.1:9000"),
        ("address = \"10.9.0.1\"", "10.9.0.1:7424 10.9.0.1:7424"),
        ("address = \"fd00:9::1\"", "[fd00:9::1]:7424 [fd00:9::1]:7424"),
        ("address = \"0.0.0.0\"", "0.0.0.0:7424 192.168.1.1:7424"),
    ] {
        assert_eq!(addresses(table).as_deref(), Ok(expected));
    }
    for table in ["port = 0", "port = 65536", "bandwidth_mib = 0", "address = \"alpha.lan\"", "bandwidth = 1"] {
        assert!(addresses(table).is_err(), "{table}");
    }
}

#[test]
fn an_unlisted_host_sets_its_address_and_may_be_a_worker() {
    let delta = "name = \"delta\"\naddress = \"delta.lan:7420\"\nrole = \"worker\"";
    let config = parse(&GOOD.replace("name = \"alpha\"", delta)).unwrap();
    assert_eq!((config.advertised().to_string().as_str(), config.role()), ("delta@delta.lan:7420", NodeRole::Worker));
    assert_eq!(parse(GOOD).unwrap().role(), NodeRole::Auto);
}

#[test]
fn authority_is_required_with_a_key_file_and_rejected_without_one() {
    let authority = format!("authority = \"{}:{}\"", "7".repeat(32), "8".repeat(64));
    let with_key = |rest: &str| {
        let text = GOOD.replace("[cluster]", "key_file = \"/run/key\"\n[cluster]");
        parse(&text.replace("secret_file = \"/run/secret\"", rest))
    };
    let config = with_key(&authority).unwrap();
    assert_eq!(config.node.key_file.as_deref(), Some(Path::new("/run/key")));
    assert_eq!(format!("authority = \"{}\"", config.cluster.authority.unwrap()), authority);
    let error = with_key("").unwrap_err();
    assert!(error.contains("line 7, cluster") && error.contains("blixard cluster authority"), "{error}");
    let error = parse(&format!("{GOOD}{authority}\n")).unwrap_err();
    assert!(error.contains("line 6, cluster") && error.contains("node.key_file"), "{error}");
}

#[test]
fn the_watchdog_is_enabled_unless_set_to_none() {
    let fence = |text: &str| parse(&format!("{GOOD}[fence]\n{text}\n")).unwrap().fence;
    assert_eq!(fence("").watchdog.as_deref(), Some(Path::new("/dev/watchdog")));
    assert_eq!(fence("watchdog = \"/dev/watchdog1\"").watchdog.as_deref(), Some(Path::new("/dev/watchdog1")));
    assert_eq!(fence("watchdog = \"none\"").watchdog, None);
    assert!(!fence("").allow_virtual_hosts && fence("allow_virtual_hosts = true").allow_virtual_hosts);
}

#[test]
fn configured_resources_override_detected_ones() {
    let text = format!("{GOOD}\n[resources]\ncpus = 2\nmemory_mib = 1000\n[resources.reserve]\nmemory_mib = 100\n");
    let machine = Resources { cpus: 4, memory_mib: 4096, disk_mib: 2048 };
    let offered = parse(&text).unwrap().allocatable(machine);
    assert_eq!(offered, Resources { cpus: 2, memory_mib: 900, disk_mib: 1024 });
}

#[test]
fn a_byte_order_mark_and_utf_16_are_accepted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let marked = format!("\u{feff}{GOOD}");
    for bytes in [marked.encode_utf16().flat_map(u16::to_le_bytes).collect(), marked.into_bytes()] {
        std::fs::write(file.path(), bytes).unwrap();
        Config::load(file.path()).unwrap();
    }
}

#[test]
fn load_accepts_an_address_that_check_rejects() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (from, to, expected) in [
        (
            "beta@[fd00::2]:7420",
            "beta@0.0.0.0:7420",
            "line 6, cluster.servers: other hosts cannot connect to 0.0.0.0:7420",
        ),
        (
            "name = \"alpha\"",
            "name = \"delta\"\naddress = \"10.0.0.300:7420\"",
            "line 4, node.address: other hosts cannot connect",
        ),
    ] {
        std::fs::write(file.path(), GOOD.replace(from, to)).unwrap();
        assert!(Config::load(file.path()).is_ok(), "{to}");
        let error = Config::check(file.path()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_error_names_the_line_and_the_key() {
    for (from, to, line, key) in [
        ("name = \"alpha\"", "nmae = \"alpha\"", "line 3", "nmae"),
        ("name = \"alpha\"", "name = \"Alpha\"", "line 3", "Alpha"),
        ("name = \"alpha\"", "name = \"delta\"", "line 3", "node.name"),
        ("name = \"alpha\"", "name = 7", "line 3", "name"),
        ("name = \"alpha\"", "name = \"alpha\"\nrole = \"sever\"", "line 4", "sever"),
        ("name = \"alpha\"", "name = \"alpha\"\nrole = \"worker\"", "line 4", "node.role"),
        ("name = \"alpha\"", "name = \"alpha\"\naddress = \"192.168.1.9:7420\"", "line 4", "node.address"),
        ("beta@[fd00::2]:7420", "beta@fd00::2:7420", "line 6", "HOST:PORT"),
        ("beta@[fd00::2]:7420", "beta", "line 6", "NAME@HOST:PORT"),
        ("beta@[fd00::2]:7420", "alpha@10.0.0.1:1", "line 6", "cluster.servers"),
        ("beta@[fd00::2]:7420", "beta@192.168.1.1:7420", "line 6", "cluster.servers"),
        ("/run/secret", "secret", "line 7", "secret is not an absolute path"),
        ("secret_file = \"/run/secret\"", "", "line 6", "none of secret_file, token_file and node.key_file"),
        ("\"/run/secret\"", "\"/run/secret\"\ntoken_file = \"/run/token\"", "line 6", "more than one of"),
        ("[cluster]", "key_file = \"/run/key\"\n[cluster]", "line 7", "more than one of"),
        ("[cluster]", "key_file = \"key\"\n[cluster]", "line 5", "key is not an absolute path"),
        ("\"/run/secret\"", "\"/run/secret\"\nauthority = \"ab:cd\"", "line 8", "blixard cluster authority"),
        (
            "secret_file = \"/run/secret\"",
            "token_file = \"/t\"\nnext_secret_file = \"/s\"",
            "line 6",
            "without secret_file",
        ),
        ("secret_file = \"/run/secret\"", "token_file = \"token\"", "line 7", "token is not an absolute path"),
        ("[cluster]", "data_dir = \"x\"\n[cluster]", "line 5", "x is not an absolute path"),
        ("[cluster]", "[vms]\nbridge = \"a-name-that-is-too-long\"\n[cluster]", "line 6", "15 bytes"),
        ("[cluster]", "[tasks]\nuser = \"blixard-vm\"\n[cluster]", "line 6", "tasks.user"),
        ("[cluster]", "[fence]\nwatchdog = \"softdog\"\n[cluster]", "line 6", "softdog"),
        ("[cluster]", "[clutser]", "line 5", "clutser"),
    ] {
        let error = parse(&GOOD.replace(from, to)).expect_err(to);
        assert!(error.contains(line) && error.contains(key), "{to}: {error}");
    }
}

proptest! {
    #[test]
    fn any_change_to_a_file_is_parsed_without_a_panic(at in 0..GOOD.len(), length in 0..20_usize, text in ".{0,20}") {
        let mut config = GOOD.to_owned();
        config.replace_range(at..(at + length).min(GOOD.len()), &text);
        let _ = parse(&config);
    }
}
