use std::io::Write as _;

use flate2::write::GzEncoder;

use super::*;

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn whatever_cloud_init_reads_has_no_defect() {
    for text in [
        "",
        "#cloud-config",
        "#cloud-config\n---\n",
        "\n #Cloud-Config\r\npackages:\r\n  - nginx\r\n",
        "#cloud-config\nruncmd: [\n\"a\nb\"\n]\nkey: |\n  no final line break",
        "#cloud-config\n1: &a !!binary AA==\n1: [cat, -, *a]\n",
        "#cloud-config\n#\t\na: ['\t?', ~, -1, 1.5, true]\nb: |\n  x\n  \ty\nc: http://a/b?c\n? d\n",
        "## template: jinja\n#cloud-config\n{% if x %}\n",
        "#!/bin/sh\n[ a: b: c\n",
        "#cloud-config-archive\n- a\n",
        "Content-Type: multipart/mixed\nMIME-Version: 1.0\n",
        r#"{ "ignition": {} }"#,
    ] {
        assert_eq!([defect(text.as_bytes()), defect(&gzip(text.as_bytes()))], [None; 2], "{text}");
    }
    assert_eq!(defect(b"#!/bin/sh\n# caf\xe9\n"), None);
}

#[test]
fn whatever_cloud_init_ignores_has_its_cause() {
    for (data, expected) in [
        (&b"packages: [nginx]\n"[..], UserDataDefect::NoHeader),
        (b"# cloud-config\n", UserDataDefect::NoHeader),
        (b"---\n#cloud-config\n", UserDataDefect::NoHeader),
        (b"\xef\xbb\xbf#cloud-config\n", UserDataDefect::ByteOrderMark),
        (b"\xff\xfe#\0c\0", UserDataDefect::Utf16),
        (b"#\0c\0", UserDataDefect::NotUtf8),
        (b"#cloud-config\n# caf\xe9\n", UserDataDefect::NotUtf8),
        (b"#cloud-config\npackages:\n\t- nginx\n", UserDataDefect::InvalidYaml { line: Some(3) }),
        (b"#cloud-config\npassword: *x\n", UserDataDefect::InvalidYaml { line: Some(2) }),
        (b"#cloud-config\npackages: [nginx\nusers:\n  - ada\n", UserDataDefect::InvalidYaml { line: Some(3) }),
        (b"#cloud-config\nhostname:web\n", UserDataDefect::NotMapping),
        (b"#cloud-config\n- a\n", UserDataDefect::NotMapping),
        (b"#cloud-config\na: 1\n---\nb: 2\n", UserDataDefect::InvalidYaml { line: None }),
    ] {
        assert_eq!([defect(data), defect(&gzip(data))], [Some(expected); 2]);
    }
    assert_eq!(defect(&gzip(b"#cloud-config\n")[..20]), Some(UserDataDefect::DamagedGzip));
}

#[test]
fn arbitrary_yaml_is_judged_without_a_panic() {
    let parts: Vec<_> =
        "a~: ~- ~? ~\n~\r~ ~\t~[~]~{~}~,~|~>2~'~\"~\\~\\u~\\x~&~*~!~!<~%~%YAML ~%TAG ~1.1~#~---~...~é~\u{85}~\0"
            .split('~')
            .collect();
    let mut random = fastrand::Rng::with_seed(1);
    let mut valid = 0;
    for _ in 0..20_000 {
        let start = if random.bool() { "#cloud-config\n" } else { "#cloud-config\nkey: " };
        let rest: String = (0..random.u8(..10)).filter_map(|_| random.choice(&parts).copied()).collect();
        valid += usize::from(defect([start, &rest].concat().as_bytes()).is_none());
    }
    assert!((2000..18_000).contains(&valid), "{valid}");
    assert_eq!(defect(format!("#cloud-config\n{}", "[".repeat(limits::CLOUD_INIT.max)).as_bytes()), None);
}
