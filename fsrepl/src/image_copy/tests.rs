use super::*;
use proptest::prelude::*;
use rustix::fs::fstat;
use std::fs;
use std::os::unix::fs::FileExt;

/// Not a multiple of the block size.
const SIZE: u64 = 200_000;
const PROTECTED: Range = (40_960, 122_880);

/// An image with a hole in its second half, and one conflict copy of it.
struct Fixture {
    temp: tempfile::TempDir,
    image: File,
    original: Vec<u8>,
    trackers: ImageTrackers,
}

impl Fixture {
    fn new() -> Fixture {
        let temp = tempfile::tempdir().unwrap();
        let image = File::create_new(temp.path().join("image")).unwrap();
        let mut original: Vec<u8> = (0..SIZE / 2).map(|at| (at % 251) as u8).collect();
        image.write_all_at(&original, 0).unwrap();
        image.set_len(SIZE).unwrap();
        original.resize(SIZE as usize, 0);
        let fixture = Fixture {
            temp,
            image,
            original,
            trackers: ImageTrackers::default(),
        };
        let tracker = Tracker::create(
            "id".into(),
            fixture.open_dir(),
            fixture.image.as_fd(),
            &[PROTECTED],
        );
        fixture.trackers.add(tracker.unwrap());
        fixture
    }

    fn open_dir(&self) -> OwnedFd {
        File::open(self.temp.path()).unwrap().into()
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let change = ImageChange::Write { offset, data };
        self.trackers
            .save(Subject::Volume, self.image.as_fd(), change)
            .unwrap();
        self.image.write_all_at(data, offset).unwrap();
    }

    fn suspend(&self) {
        self.trackers.suspend(fstat(&self.image).ok().as_ref());
    }

    fn resume(&self) {
        let stat = fstat(&self.image).unwrap();
        self.trackers
            .resume("id", self.open_dir(), SIZE, Some(&stat), None)
            .unwrap();
    }

    /// Returns the reassembled image, and whether it is reported as exact.
    fn export(&self) -> (Vec<u8>, bool) {
        let path = self.temp.path().join("export");
        fs::copy(self.temp.path().join("image"), &path).unwrap();
        let target = File::options().read(true).write(true).open(&path).unwrap();
        target.set_len(SIZE).unwrap();
        let blocks = SavedBlocks::open(&self.open_dir(), fstat(&self.image).ok().as_ref()).unwrap();
        blocks.apply_to(&target, SIZE).unwrap();
        (fs::read(path).unwrap(), blocks.is_exact)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn export_is_exact_after_any_intercepted_changes(
        steps in prop::collection::vec((0..12u8, 0..SIZE + 9000, 1..30_000usize), 1..25),
    ) {
        let fixture = Fixture::new();
        for (kind, offset, length) in steps {
            match kind {
                0 => fixture.trackers.end_protection(),
                1 => {
                    fixture.suspend();
                    prop_assert!(fixture.export().1);
                    fixture.resume();
                }
                2 => {
                    let change = ImageChange::Erase((offset, u64::MAX));
                    fixture.trackers.save(Subject::Volume, fixture.image.as_fd(), change).unwrap();
                    fixture.image.set_len(offset).unwrap();
                }
                _ => fixture.write(offset, &vec![kind - 3; length]),
            }
        }
        prop_assert!(fixture.export() == (fixture.original.clone(), true));
    }
}

#[test]
fn protected_blocks_are_still_saved_after_a_crash() {
    let mut fixture = Fixture::new();
    fixture.write(0, &[1; 50_000]);
    fixture.trackers = ImageTrackers::default();
    assert!(!fixture.export().1);
    fixture.resume();
    fixture.write(0, &[2; SIZE as usize]);
    fixture.suspend();
    let (image, is_exact) = fixture.export();
    let protected = PROTECTED.0 as usize..PROTECTED.1 as usize;
    assert!(!is_exact && image[protected.clone()] == fixture.original[protected]);
}

#[test]
fn change_between_sessions_is_detected() {
    let fixture = Fixture::new();
    fixture.suspend();
    let read_stamp = || Stamp::from_stat(&fstat(&fixture.image).unwrap());
    let stamp = read_stamp();
    while read_stamp() == stamp {
        fixture.image.write_all_at(b"x", 0).unwrap();
    }
    assert!(!fixture.export().1);
    fixture.resume();
    fixture.suspend();
    assert!(!fixture.export().1);
}

#[test]
fn damaged_list_of_ranges_protects_the_whole_image() {
    let mut fixture = Fixture::new();
    fixture.trackers = ImageTrackers::default();
    fs::write(fixture.temp.path().join(PROTECTED_FILE), "[[9,1]]").unwrap();
    fixture.resume();
    fixture.write(0, &[2; SIZE as usize]);
    assert!(fixture.export().0 == fixture.original);
}
