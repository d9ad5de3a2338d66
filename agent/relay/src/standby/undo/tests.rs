use super::*;
use crate::image::zero;

struct Resync {
    directory: tempfile::TempDir,
    spec: ImageSpec,
    image: File,
    undo: Undo,
}

impl Resync {
    fn of(content: &[u8], bytes: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let spec = ImageSpec { name: "data.img".to_owned(), bytes };
        let image = open_file(&directory.path().join("data.img"), OFlags::RDWR | OFlags::CREATE).unwrap();
        image.set_len(bytes).and_then(|()| write_sparse(&image, 0, content)).unwrap();
        let undo = Undo::open(&directory.path().join("undo"), &spec).unwrap();
        Self { directory, spec, image, undo }
    }

    fn overwrite(&mut self, range: Range<u64>, overwrite: Overwrite) {
        self.undo.save(&self.image, range.clone(), overwrite, &mut ChunkBuffer::new()).unwrap();
        match overwrite {
            Overwrite::Data => self.image.write_all_at(&vec![0xff; range.clone().count()], range.start).unwrap(),
            Overwrite::Zeros => zero(&self.image, range.start, range.end - range.start).unwrap(),
        }
    }

    fn roll_back(&self) {
        let directory = self.directory.path();
        roll_back(&directory.join("undo"), directory, std::slice::from_ref(&self.spec)).unwrap();
    }
}

#[test]
fn any_writes_are_rolled_back() {
    for seed in 0..20 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut content = vec![0; (1 << 20) + 512];
        for page in content.chunks_mut(48 << 10) {
            page.fill(random.u8(0..3));
        }
        let bytes = content.len() as u64;
        let mut resync = Resync::of(&content, bytes);
        for _ in 0..12 {
            let start = random.u64(0..bytes);
            let end = bytes.min(start + random.u64(1..200_000));
            resync.overwrite(start..end, if random.bool() { Overwrite::Data } else { Overwrite::Zeros });
        }
        resync.roll_back();
        assert!(fs::read(resync.directory.path().join("data.img")).unwrap() == content, "seed {seed}");
    }
}

#[test]
fn a_small_write_saves_at_most_sixteen_times_its_size() {
    let mut resync = Resync::of(&vec![1; 8 << 20], 8 << 20);
    for mib in 0..8 {
        resync.overwrite(mib << 20..(mib << 20) + 4096, Overwrite::Data);
    }
    assert_eq!(marked(&resync.undo.map).count() as u64 * BLOCK_BYTES, 16 * 8 * 4096);
}

#[test]
fn zeros_over_a_hole_save_nothing() {
    let mut resync = Resync::of(&[1; 4096], 1 << 30);
    resync.overwrite(0..1 << 30, Overwrite::Zeros);
    assert_eq!(marked(&resync.undo.map).count(), 1);
}
