//! `check-config`, `check-manifest` and `check-image`: valid files pass, and errors include their location.

use std::fs::File;

use blixard_testkit::agents::{Host, manifest, runner};

use super::{expect_error, run, write};

#[tokio::test]
async fn a_valid_config_passes_with_a_summary() {
    let [alpha, _beta] = Host::uninitialised(["alpha", "beta"]);
    alpha.config();
    let path = alpha.dir.path().join("config.toml").display().to_string();
    let (code, out, err) = run(&["check-config", &path]);
    assert_eq!((code, &*err), (0, ""));
    assert_eq!(out, format!("{path}: configures alpha, one of 2 servers\n"));
}

#[test]
fn an_invalid_config_is_rejected_with_its_line_and_key() {
    let good = "[node]\nname = \"alpha\"\n[cluster]\nservers = [\"alpha@10.0.0.1:1\"]\nsecret_file = \"/secret\"\n";
    let dir = tempfile::tempdir().unwrap();
    for (from, to, words) in [
        ("name", "nmae", ["line 2", "nmae"]),
        ("\"alpha\"", "7", ["line 2", "name"]),
        ("\"alpha\"", "\"../x\"", ["line 2", "../x"]),
        ("\"alpha\"", "\"\"", ["line 2", "name"]),
        ("\"alpha\"", "\"é\"", ["line 2", "é"]),
        ("\"alpha\"", "\"beta\"", ["line 2", "is not in cluster.servers"]),
        ("alpha@10.0.0.1:1", "alpha@10.0.0.1", ["line 4", "HOST:PORT"]),
        ("[\"alpha@10.0.0.1:1\"]", "[\"alpha@a:1\", \"alpha@b:1\"]", ["line 4", "listed twice"]),
        ("[\"alpha@10.0.0.1:1\"]", "[]", ["line 2", "is not in cluster.servers"]),
        ("/secret", "secret", ["line 5", "secret is not an absolute path"]),
        ("[cluster]", "[clutser]", ["line 3", "clutser"]),
        ("[cluster]", "[resources]\ncpus = 99999999999\n[cluster]", ["line 4", "99999999999"]),
        ("[cluster]", "[resources]\nmemory_mib = -1\n[cluster]", ["line 4", "-1"]),
        ("[cluster]", "[resources]\nhypervisors = [\"xen\"]\n[cluster]", ["line 4", "xen"]),
        ("[cluster]", "cluster", ["line 3", "config.toml"]),
    ] {
        let path = write(dir.path(), "config.toml", good.replacen(from, to, 1));
        let message = expect_error(&["check-config", &path], 1);
        assert!(words.iter().all(|word| message.contains(word)) && message.contains(&path), "{to}: {message}");
    }
    let message = expect_error(&["check-config", "/nowhere/config.toml"], 1);
    assert!(message.contains("/nowhere/config.toml") && message.contains("No such file"), "{message}");
    let path = write(dir.path(), "binary", [0xff, 0xfe]);
    assert!(expect_error(&["check-config", &path], 1).contains(&path));
}

#[test]
fn an_agent_with_an_invalid_config_exits_without_creating_its_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let text =
        format!("[node]\nname = \"alpha\"\ndata_dir = {data:?}\n[cluster]\nservers = []\nsecret_file = \"/s\"\n");
    let path = write(dir.path(), "config.toml", text);
    let (code, out, err) = run(&["agent", "--config", &path]);
    assert_eq!(code, 1);
    assert!(format!("{out}{err}").contains("cluster.servers"), "{out}{err}");
    assert!(!data.exists());
}

#[test]
fn a_valid_manifest_passes_with_a_summary() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "manifest.json", manifest(&[("db", ""), ("web", "")]));
    let (code, out, err) = run(&["check-manifest", &path]);
    assert_eq!((code, &*err), (0, ""));
    assert!(out.starts_with(&format!("{path}: 2 VMs, 2 instances, ")), "{out}");
}

#[test]
fn an_invalid_manifest_is_rejected_with_its_json_path() {
    let web = |more: &str| manifest(&[("web", more)]);
    let text = |json: Vec<u8>| String::from_utf8(json).unwrap();
    let replaced = |from: &str, to: &str| {
        let good = text(web(""));
        assert!(good.contains(from));
        good.replace(from, to).into_bytes()
    };
    let huge = u64::MAX / 2 + 1;
    let twice = format!(r#", "memoryOverheadMiB": {huge}"#);
    let short =
        r#""version": 1, "cluster": { "lease": { "leaseMs": 5000, "renewMs": 1000, "killMs": 3000, "waitMs": 8000 } }"#;
    let cases: Vec<(Vec<u8>, Vec<&str>)> = vec![
        (web(r#", "colour": "red""#), vec!["vms.web.colour"]),
        (replaced(r#""version": 1"#, r#""version": 1, "vm": {}"#), vec!["vm"]),
        (replaced(r#""vcpus": 1"#, r#""vcpus": "one""#), vec!["vms.web.vcpus"]),
        (replaced(r#""vcpus": 1"#, r#""vcpus": -1"#), vec!["vms.web.vcpus", "-1"]),
        (replaced(r#""vcpus": 1"#, r#""vcpus": 0"#), vec!["vms.web.vcpus"]),
        (replaced(r#""vcpus": 1,"#, ""), vec!["vms.web", "vcpus"]),
        (replaced(r#""memoryMiB": 100"#, r#""memoryMiB": 1e99"#), vec!["vms.web.memoryMiB"]),
        (replaced("qemu\"", "xen\""), vec!["vms.web.hypervisor", "xen"]),
        (web(r#", "requires": { "zone": "a", "zone": "b" }"#), vec!["vms.web.requires", "zone"]),
        (web(r#", "requires": { "zone": 7 }"#), vec!["vms.web.requires.zone"]),
        (manifest(&[("web", ""), ("web", "")]), vec!["vms", "web"]),
        (manifest(&[("db", &twice), ("web", &twice)]), vec!["vms.web.runners[0]", "total resource request"]),
        (manifest(&[("../x", "")]), vec!["vms", "../x"]),
        (manifest(&[("", "")]), vec!["vms", "label"]),
        (manifest(&[(&"a".repeat(300), "")]), vec!["vms", "aaa"]),
        (manifest(&[("wéb", "")]), vec!["vms", "wéb"]),
        (replaced(&runner("web-0"), "/nix/store/web"), vec!["vms.web.runners[0]", "/nix/store/web"]),
        (replaced(&runner("web-0"), "/etc/passwd"), vec!["vms.web.runners[0]", "/etc/passwd"]),
        (replaced(&runner("web-0"), &format!("{}/../x", runner("web-0"))), vec!["vms.web.runners[0]"]),
        (
            replaced(&runner("web-0"), &format!("{0}\", \"{0}", runner("web-0"))),
            vec!["vms.web.runners[1]", "cannot share"],
        ),
        (web(r#", "failover": "sometimes""#), vec!["vms.web.failover", "sometimes"]),
        (web(r#", "minAvailable": 1"#), vec!["vms.web.minAvailable", "number of replicas (1), not 1"]),
        (replaced(r#""version": 1"#, short), vec!["cluster.lease", "8000 ms", "8066 ms"]),
        (replaced(r#""version": 1"#, r#""version": 9"#), vec!["version 9", "upgrade"]),
        (b"[]".to_vec(), vec!["manifest"]),
        (b"".to_vec(), vec!["manifest"]),
        (vec![0xff; 64], vec!["manifest"]),
        ("[".repeat(100_000).into_bytes(), vec!["manifest"]),
    ];
    let dir = tempfile::tempdir().unwrap();
    for (json, words) in cases {
        let path = write(dir.path(), "manifest.json", &json);
        let message = expect_error(&["check-manifest", &path], 1);
        assert!(words.iter().all(|word| message.contains(word)) && message.contains(&path), "{words:?}: {message}");
        assert!(message.len() < 1500, "the error is too long: {} bytes", message.len());
    }
}

#[test]
fn an_oversized_manifest_is_rejected_without_being_read() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("manifest.json");
    File::create(&path).unwrap().set_len(1 << 30).unwrap();
    let message = expect_error(&["check-manifest", path.to_str().unwrap()], 1);
    assert!(message.contains("1073741824 bytes") && message.contains("268435456"), "{message}");
    let message = expect_error(&["check-manifest", "/nowhere/manifest.json"], 1);
    assert!(message.contains("/nowhere/manifest.json"), "{message}");
    assert!(expect_error(&["check-manifest", dir.path().to_str().unwrap()], 1).contains("directory"));
}

#[test]
fn an_image_passes_only_if_it_fits_its_disk() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "disk.raw", "\u{1}".repeat(2 << 20));
    let (code, out, _) = run(&["check-image", &path, "--size", "2M"]);
    assert_eq!((code, out), (0, format!("{path}: an image of 2 MiB\n")));
    for (option, cause) in [("--size=1M", "sizeMiB to at least 2"), ("--cdrom", "neither an ISO 9660")] {
        let (code, _, err) = run(&["check-image", &path, option]);
        assert!(code == 1 && err.contains(cause), "{err}");
    }
}

#[test]
fn an_image_with_only_boot_code_fails_only_for_uefi() {
    let dir = tempfile::tempdir().unwrap();
    let path = write(dir.path(), "disk.raw", [&[0xf4][..], &[0; 509], b"\x55\xaa"].concat());
    let results =
        ["--size=1M", "--firmware=bios", "--firmware=uefi"].map(|option| run(&["check-image", &path, option]));
    assert_eq!(results.each_ref().map(|(code, ..)| *code), [0, 0, 1]);
    assert!(results[2].2.contains("hint: set image.firmware = \"bios\""), "{results:?}");
}
