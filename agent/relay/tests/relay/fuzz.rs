//! Malformed input on the NBD socket, on the standby's port, and in a standby's responses.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::path::{Path, PathBuf};

use blixard_model::replication::{CopyMode, CopyState};
use blixard_relay::wire::{ImageExtent, ImageSpec, PageSet, ReplicationHello, ReplicationRequest, ReplicationResponse};
use fastrand::Rng;

use crate::cluster::Cluster;
use crate::guest::{self, Change, DISCONNECT, TRIM, WRITE, WRITE_ZEROES};
use crate::host::Host;
use crate::peer::{Peer, ScriptedStandby, as_member, frame, hello};
use crate::{DATA, MIB, instance, pattern, seeded};

/// Returns a number that is often at a boundary of an image of 2 MiB.
fn number(random: &mut Rng) -> u64 {
    match random.u8(..4) {
        0 => random.choice([0, 1, 2 * MIB - 1, 2 * MIB, 2 * MIB + 1, u32::MAX.into(), 1 << 63, u64::MAX]).unwrap(),
        1 => random.choice([0, MIB]).unwrap(),
        _ => random.u64(..10_000),
    }
}

fn corrupt(random: &mut Rng, bytes: &mut [u8]) {
    bytes[random.usize(..bytes.len())] = random.u8(..);
}

/// Returns the size of each file of a host, apart from its copy's directory, its notes and the relay's own status.
fn other_files(host: &Host) -> BTreeMap<PathBuf, u64> {
    fn walk(path: &Path, skipped: &[PathBuf], found: &mut BTreeMap<PathBuf, u64>) {
        for path in
            fs::read_dir(path).unwrap().flatten().map(|entry| entry.path()).filter(|path| !skipped.contains(path))
        {
            if path.is_dir() {
                walk(&path, skipped, found);
            } else {
                found.insert(path.clone(), fs::metadata(path).unwrap().len());
            }
        }
    }
    let skipped = [host.volumes.standby_path(&instance()), host.volumes.path(".volumes"), host.run_dir.path().into()];
    let mut found = BTreeMap::new();
    walk(host.directory.path(), &skipped, &mut found);
    found
}

#[test]
fn malformed_nbd_requests_write_nothing_outside_their_image() {
    let mut random = seeded();
    let mut cluster = Cluster::replicated(2);
    let attempt = cluster.record.attempt;
    let before = [other_files(cluster.primary()), other_files(cluster.standby())];
    for _ in 0..300 {
        let mut input = guest::handshake(random.choice([DATA, DATA, DATA, DATA, "", "../db-1/data.img"]).unwrap());
        for _ in 0..random.u8(..4) {
            let command = random.choice([WRITE, WRITE, WRITE, TRIM, WRITE_ZEROES, DISCONNECT, 0, 3, 99]).unwrap();
            let bytes = u32::try_from(number(&mut random)).unwrap_or(u32::MAX);
            input.extend(guest::request(command, number(&mut random), bytes));
            input.resize(input.len() + if command == WRITE { bytes.min(10_000) as usize } else { 0 }, 7);
        }
        if random.bool() {
            let headers = input.len().min(70);
            corrupt(&mut random, &mut input[..headers]);
        }
        let mut socket = cluster.primary().guest.open_socket().unwrap();
        _ = socket.write_all(&input).and_then(|()| socket.shutdown(Shutdown::Write));
        let ended = socket.read_to_end(&mut Vec::new());
        assert!(!ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "the relay hangs");
    }
    cluster.write(0, Change::Data(pattern(1, 2 * MIB)));
    cluster.assert_equal();
    assert_eq!([other_files(cluster.primary()), other_files(cluster.standby())], before);
    assert_eq!(cluster.record.attempt, attempt, "the standby has received only valid requests");
}

/// Returns a patch whose data usually fits its pages. Its digest is right if the rest of the chunk is still empty.
fn patch(random: &mut Rng, extent: ImageExtent) -> Vec<u8> {
    let mut chunk = vec![0; usize::try_from(extent.bytes.min(MIB)).unwrap()];
    let mut pages = PageSet::default();
    for _ in 0..random.u8(..3) {
        pages.insert(random.choice([0, 0, 1, 2, 255]).unwrap());
    }
    let mut data = Vec::new();
    for number in pages.pages() {
        let page = chunk.chunks_mut(4096).nth(number).unwrap_or_default();
        page.fill(7);
        data.extend_from_slice(page);
    }
    if random.u8(..8) == 0 {
        data.resize(random.usize(..10_000), 7);
    }
    frame(&ReplicationRequest::Patch(extent, *blake3::hash(&chunk).as_bytes(), pages), &data)
}

fn request(random: &mut Rng) -> Vec<u8> {
    let image = random.choice([0, 0, 0, 0, 0, 0, 1, usize::MAX]).unwrap();
    let extent = ImageExtent { image, offset: number(random), bytes: number(random) };
    let data = pattern(1, extent.bytes.min(10_000));
    let digest = if random.u8(..8) == 0 { [0; 32] } else { *blake3::hash(&data).as_bytes() };
    let mut frame = match random.u8(..14) {
        0 | 1 => frame(&ReplicationRequest::Write(extent), &data),
        2 => frame(&ReplicationRequest::Zero(extent), &[]),
        3 | 4 => frame(&ReplicationRequest::Compare(extent, random.bool().then_some(digest)), &[]),
        5 | 6 => frame(&ReplicationRequest::Repair(extent, digest), &data),
        7 => frame(&ReplicationRequest::Finish, &[]),
        8 | 9 => frame(&ReplicationRequest::Compare(extent, Some(digest)), &pattern(1, random.u64(..70))),
        10 => patch(random, extent),
        11 | 12 => {
            let offset = random.choice([0, MIB]).unwrap();
            patch(random, ImageExtent { image: 0, offset, ..extent })
        }
        _ => frame(&ReplicationRequest::Note, &data),
    };
    match random.u8(..20) {
        0 => frame[random.choice([0, 4]).unwrap()] = 0xff,
        1 | 2 => {
            let headers = frame.len().min(20);
            corrupt(random, &mut frame[8..headers]);
        }
        _ => {}
    }
    frame
}

#[test]
fn malformed_requests_to_a_standby_write_nothing_outside_its_copy() {
    let mut random = seeded();
    let mut cluster = Cluster::new(CopyMode::Replica, 2);
    cluster.hosts[0].stop_relay();
    let config = as_member(&cluster.primary().identity);
    let valid = hello(&cluster);
    cluster.wait_for(|cluster| {
        matches!(Peer::greet(cluster, config.clone(), &valid), Ok((_, ReplicationResponse::Welcome(_))))
    });
    let before = other_files(cluster.standby());
    let outside = cluster.standby().directory.path().join("outside");

    let spec = |name: &str, bytes| ImageSpec { name: name.to_owned(), bytes };
    let names = ["", ".", "..", "../copy.json", "../../../../outside", outside.to_str().unwrap(), "a/b", "a\0b"];
    let mut invalid = Vec::from(names.map(|name| vec![spec(name, MIB)]));
    invalid.extend([vec![], vec![spec("a", 1); 2], vec![spec("a", u64::MAX)]]);
    invalid.push((0..65).map(|number| spec(&number.to_string(), 1)).collect());
    for images in invalid {
        let (_, response) =
            Peer::greet(&cluster, config.clone(), &ReplicationHello { images, ..valid.clone() }).unwrap();
        assert_eq!(response, ReplicationResponse::Failed("the primary sent an invalid request".to_owned()));
    }

    for _ in 0..60 {
        let (mut peer, response) = Peer::greet(&cluster, config.clone(), &valid).unwrap();
        assert!(matches!(response, ReplicationResponse::Welcome(_)), "{response:?}");
        while matches!(
            peer.exchange(&request(&mut random)),
            Ok(ReplicationResponse::Done | ReplicationResponse::Differs | ReplicationResponse::PagesDiffer(_))
        ) {}
        let sizes: Vec<_> = cluster.copy().0.into_iter().map(|(name, data)| (name, data.len() as u64)).collect();
        assert_eq!(sizes, [(DATA.to_owned(), 2 * MIB)]);
    }
    assert_eq!(other_files(cluster.standby()), before);
    cluster.hosts[0].start_relay();
    cluster.wait_for_copy(CopyState::Sealed);
    cluster.assert_equal();
}

#[test]
fn malformed_checksums_from_a_standby_leave_no_chunk_unsent() {
    const CHUNKS: u64 = 24;
    let mut random = seeded();
    let mut cluster = Cluster::new(CopyMode::Replica, CHUNKS);
    let image = pattern(0, CHUNKS * MIB);
    let standby = ScriptedStandby::spawn(&mut cluster, move |mut standby| {
        let mut sent_whole = Vec::new();
        let mut is_finishing = false;
        while !is_finishing {
            standby.serve(1, |request| match request {
                ReplicationRequest::Compare(extent, _) => {
                    let pages = image[usize::try_from(extent.offset).unwrap()..].chunks(4096);
                    let count = random.choice([0, 1, 100, 255, 256, 257, 1000]).unwrap();
                    let mut checksums: Vec<_> =
                        pages.take(count).map(|page| crc32fast::hash(page).to_le_bytes()).collect();
                    if count > 0 {
                        corrupt(&mut random, checksums.as_flattened_mut());
                    }
                    ReplicationResponse::PagesDiffer(checksums)
                }
                ReplicationRequest::Patch(..) => ReplicationResponse::Differs,
                ReplicationRequest::Repair(extent, _) => {
                    sent_whole.push(extent.offset / MIB);
                    ReplicationResponse::Done
                }
                _ => {
                    is_finishing = true;
                    ReplicationResponse::PagesDiffer(Vec::new())
                }
            });
        }
        // Checksums are no response to the last request, so the primary ends the connection.
        assert!(
            standby
                .remaining_requests()
                .iter()
                .all(|request| matches!(request, ReplicationRequest::Ping | ReplicationRequest::Note))
        );
        sent_whole
    });

    let mut sent_whole = cluster.join(standby);
    sent_whole.sort_unstable();
    assert_eq!(sent_whole, Vec::from_iter(0..CHUNKS));
    assert_eq!(cluster.record.copy, CopyState::OutOfSync);
}
