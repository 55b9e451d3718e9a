//! Files that the product writes and reads back.
//!
//! The targets recompute checksums after a mutation, using their own copy of each format. If a
//! format changes, its seeds are rejected and the replay test fails.

use crate::Target;
use crate::input::{
    ID, check_json_round_trip, check_msgpack_round_trip, from_json, join_records,
    serialize_json_seeds, split_records,
};
use crate::sandbox::{Scratch, open_dir, run_in_chroot};
use cluster::daemon::status_store::DesiredState;
use cluster::engine::EngineSpec;
use cluster::module::application::StartRecord;
use cluster::module::events::{self, EventLog, LogEvent};
use cluster::witness::{RotationStore, WitnessedCluster};
use cluster_console::users::Users;
use cluster_core::failover::{ReasonCode, State};
use cluster_core::heartbeat::Profile;
use cluster_core::quorum::witness::WitnessRequest;
use fsrepl::activity_log::{ActivityLog, Limits};
use fsrepl::id::ObjectId;
use fsrepl::preserve::snapshot::{Snapshot, UndoHeader};

use fsrepl::engine::offline_edits::EditRecord;
use fsrepl::engine::records::registry::Registry;
use fsrepl::identity::{IdentityStore, Location, boot_id};
use fsrepl::objects::Objects;
use fsrepl::{limits, op};
use fsrepl_net::wire::KeyRing;
use fsrepl_tools::restore::{Journal, RESTORE_DIR};
use fsrepl_types::identity::Identity;
use serde_json::json;
use std::fs;
use std::path::{Component, Path};
use std::sync::LazyLock;

pub const TARGETS: &[Target] = &[
    Target::new("activity-log", fuzz_activity_log, build_activity_log_seeds),
    Target::new("rollback-log", fuzz_rollback_log, build_rollback_log_seeds),
    Target::new("object-table", fuzz_object_table, build_object_table_seeds).requiring_root(),
    Target::new(
        "identity",
        fuzz_replica_metadata_file,
        build_replica_metadata_seeds,
    ),
    Target::new(
        "witness-record",
        fuzz_witness_record,
        build_witness_record_seeds,
    ),
    Target::new("key-file", fuzz_key_file, build_key_file_seeds),
    Target::new("rotated-keys", fuzz_rotated_keys, build_rotated_keys_seeds),
    Target::new(
        "restore-journal",
        fuzz_restore_journal,
        build_restore_journal_seeds,
    ),
    Target::new("edit-record", fuzz_edit_record, build_edit_record_seeds),
    Target::new("event-log", fuzz_event_log, build_event_log_seeds),
    Target::new("state-files", fuzz_state_files, build_state_file_seeds),
    Target::new("mount-table", fuzz_mount_table, build_mount_table_seeds),
];

const BLOCK: usize = 4096;

/// Modifies a file that is too large to be an input itself. Each record consists of a block number
/// (one byte), an offset in the block (two bytes) and the bytes to write there. Blocks of zeros are
/// not counted, and positions wrap around.
fn apply_block_patches<'a>(blocks: impl Iterator<Item = &'a mut [u8]>, input: &[u8]) {
    let mut blocks: Vec<_> = blocks
        .filter(|block| block.iter().any(|byte| *byte != 0))
        .collect();
    for record in split_records(input) {
        if let Some((&[number, low, high], bytes)) = record.split_first_chunk() {
            let index = usize::from(number) % blocks.len();
            let offset = usize::from(u16::from_le_bytes([low, high])) % blocks[index].len();
            let old = blocks[index][offset..].iter_mut();
            old.zip(bytes).for_each(|(old, new)| *old = *new);
        }
    }
}

/// Fuzzes the activity log. The first byte of the input selects whether the checksums are
/// recomputed; the rest is applied by [`apply_block_patches`]. A damaged log must be reported as
/// entirely dirty, and reopening must not lose a dirty region.
fn fuzz_activity_log(input: &[u8]) -> bool {
    const FILE: &str = "dirty-log";
    const LIMITS: Limits = Limits {
        slots: limits::ACTIVITY_LOG_SLOTS_MIN,
    };
    static IMAGE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let scratch = Scratch::new();
        let log = ActivityLog::create(open_dir(scratch.path()), LIMITS).expect("create a log");
        log.clear_all(ObjectId(1 << 20)).expect("clear the log");
        let operation = log.begin_op();
        operation
            .mark_extent_dirty(ObjectId(16), 0, 1)
            .expect("mark");
        operation.mark_entries_dirty(ObjectId::ROOT).expect("mark");
        fs::read(scratch.path().join(FILE)).expect("read the log")
    });
    let Some((mode, patches)) = input.split_first() else {
        return false;
    };
    let mut image = IMAGE.clone();
    let (blocks, _) = image.as_chunks_mut::<BLOCK>();
    apply_block_patches(blocks.iter_mut().map(|block| &mut block[..]), patches);
    if mode & 1 != 0 {
        recompute_activity_log_checksums(&mut image);
    }
    let scratch = Scratch::new();
    scratch.write(FILE, &image);
    let open = || {
        let opened = ActivityLog::open(open_dir(scratch.path()), LIMITS);
        opened.expect("a damaged log is replaced").1
    };
    let (first, second) = (open(), open());
    assert!(first.full_compare_reason.is_none() || first.dirty.is_everything());
    assert_eq!(second.full_compare_reason, None);
    assert!(first.dirty.keys().all(|key| second.dirty.covers(key)));
    first.full_compare_reason.is_none()
}

fn recompute_activity_log_checksums(image: &mut [u8]) {
    let ring_key = blake3::derive_key("understudy dirty log records 1", &image[8..24]);
    let superblock_key = blake3::derive_key("understudy dirty log superblock 1", &[]);
    let last = image.len() / BLOCK - 1;
    for (index, block) in image.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
        let (key, position) = match index {
            0 => (&superblock_key, 0),
            _ if index == last => (&superblock_key, 1),
            _ => (&ring_key, index as u64 - 1),
        };
        for (sector, number) in block.as_chunks_mut::<512>().0.iter_mut().zip(0u8..) {
            let (content, checksum) = sector.split_at_mut(512 - 8);
            let mut hasher = blake3::Hasher::new_keyed(key);
            hasher.update(content).update(&position.to_le_bytes());
            checksum.copy_from_slice(&hasher.update(&[number]).finalize().as_bytes()[..8]);
        }
    }
}

fn build_activity_log_seeds() -> Vec<Vec<u8>> {
    // Corrupt the highest object ID and a dirty-object entry in the first blocks of the log's ring
    // buffer, which hold the newest records.
    let patches = join_records([vec![1, 16, 0, 1, 1], vec![2, 52, 0, 17]]);
    vec![vec![0], [&[1][..], &patches].concat()]
}

/// Fuzzes the rollback log. The first record of the input is the body of the log's header. Each
/// further record consists of the length of its payload (one byte), its body and its payload; a
/// length of 255 appends the bytes without a checksum, as a torn write would.
fn fuzz_rollback_log(input: &[u8]) -> bool {
    const MAGIC: &[u8] = b"usundo1\n";
    let digest = |parts: &[&[u8]]| blake3::hash(&parts.concat()).as_bytes()[..16].to_vec();
    let records = split_records(input);
    let header = records[0];
    let id = check_msgpack_round_trip::<UndoHeader>(header).map_or(ID, |header| header.id);
    let length = (header.len() as u32).to_le_bytes();
    let mut log = [MAGIC, &length, &digest(&[MAGIC, header]), header].concat();
    log.resize(BLOCK, 0);
    for (&length, rest) in records[1..].iter().filter_map(|r| r.split_first()) {
        if length == u8::MAX {
            log.extend(rest);
            continue;
        }
        let (body, payload) = rest.split_at(rest.len().saturating_sub(length.into()));
        let position = (log.len() as u64).to_le_bytes();
        let mut lengths = (body.len() as u32).to_le_bytes().to_vec();
        lengths.extend((payload.len() as u64).to_le_bytes());
        log.extend(&lengths);
        log.extend(digest(&[id.as_bytes(), &position, &lengths, body]));
        log.extend(digest(&[id.as_bytes(), &position, b"payload", payload]));
        log.extend([body, payload].concat());
    }
    let scratch = Scratch::new();
    let path = scratch.write("consistent/log", &log);
    let open = || Snapshot::open(&open_dir(scratch.path()), "boot", || Ok(()));
    if !matches!(open(), Ok(Some(_))) {
        return false;
    }
    // Recovery truncates a torn tail. What remains must be a complete log.
    let recovered = fs::read(&path).expect("read the log");
    assert!(log[BLOCK..].starts_with(&recovered[BLOCK..]));
    assert!(matches!(open(), Ok(Some(_))));
    assert!(fs::read(&path).expect("read the log") == recovered);
    recovered.len() == log.len()
}

fn build_rollback_log_seeds() -> Vec<Vec<u8>> {
    let header: UndoHeader = from_json(json!([ID, "Recording", ID, ID, "time", "boot", 1 << 20]));
    let object = json!([12, 1, [1, 2, 3, 4, 5, 6, 7, 8]]);
    let record =
        |body, payload: &[u8]| [&[payload.len() as u8][..], &op::encode(&body), payload].concat();
    vec![join_records([
        op::encode(&header),
        record(
            json!({"Attributes": [object, 0o100_644, 0, 0, 9000, [1, 2], [["a", "b"]], 0]}),
            b"",
        ),
        record(json!({"Name": [object, "name", [object, true]]}), b""),
        record(json!({"Data": [12, 0]}), b"content"),
        record(json!({"Flushed": 8192}), b""),
        record(json!({"Hole": [12, 4096, 4096]}), b""),
        record(json!({"Clone": [12]}), b""),
    ])]
}

/// Damages the object table with [`apply_block_patches`], then opens, reads and writes it three
/// times. At most one of these runs may fail, and none may trust an incomplete table. The patches
/// apply to the pages, or to the magic number and the checksums if 0xff precedes them.
fn fuzz_object_table(input: &[u8]) -> bool {
    const FILE: &str = "/replica/.understudy/objects.redb";
    run_in_chroot(|| {
        let meta_dir = open_dir("/replica/.understudy");
        let open = || Objects::open(open_dir("/replica"), &meta_dir);
        let objects = open().expect("create the table");
        let mut entry = objects.table.get(ObjectId::ROOT).expect("the root entry");
        for id in 16..20 {
            entry.inode = 1000 + id;
            objects.table.insert(ObjectId(id), entry.clone());
        }
        objects.table.commit(ObjectId(20)).expect("write the table");
        drop(objects);

        let mut image = fs::read(FILE).expect("read the table");
        // The file's magic number and each page's checksum take 8 bytes.
        let (magic, frames) = image.split_at_mut(8);
        let frames = frames.as_chunks_mut::<{ 8 + BLOCK }>().0.iter_mut();
        if let [0xff, patches @ ..] = input {
            let checksums = frames.map(|frame| &mut frame[..8]);
            apply_block_patches([magic].into_iter().chain(checksums), patches);
        } else {
            apply_block_patches(frames.map(|frame| &mut frame[8..]), input);
        }
        fs::write(FILE, image).expect("damage the table");
        let run_engine = |id| {
            let table = open().expect("open or replace the table").table;
            let known = table.objects_in_range(ObjectId::FIRST, ObjectId(20));
            let is_intact = known.len() == 4 && table.find_by_inode(1016) == Some(ObjectId(16));
            let floor = table.id_high_water();
            assert!(
                floor == ObjectId(0) || is_intact && floor == ObjectId(20),
                "undetected damage"
            );
            let mut entry = entry.clone();
            entry.inode = 1000 + id;
            table.insert(ObjectId(id), entry);
            table.commit(floor).ok().map(|()| is_intact)
        };
        let outcomes = [21, 22, 23].map(run_engine);
        let failures = outcomes.iter().filter(|outcome| outcome.is_none()).count();
        assert!(failures <= 1, "the damage outlasts a restart: {outcomes:?}");
        outcomes[0] == Some(true)
    })
}

fn build_object_table_seeds() -> Vec<Vec<u8>> {
    // The seeds rewrite the header's padding and the magic number, so that the table stays valid.
    vec![vec![0, 0xf0, 0x0f, 0, 0, 0, 0], b"\xff\0\0\0ust".to_vec()]
}

/// Appends the checksum line that ends a replica's metadata file (`Identity`) and a witness record.
fn append_checksum_line(input: &[u8]) -> Vec<u8> {
    let line = [input, b"\n"].concat();
    let checksum = json!({"blake3": blake3::hash(&line).to_hex().as_str()});
    [line, format!("{checksum}\n").into_bytes()].concat()
}

fn fuzz_replica_metadata_file(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    let open = || {
        let location = Location::read("data", "/data".into(), open_dir(scratch.path()))?;
        IdentityStore::open(vec![location])
    };
    scratch.write(".understudy/identity", input);
    let _ = open();
    scratch.write(".understudy/identity", append_checksum_line(input));
    scratch.write(".understudy/checkpoint", input);
    let Ok((store, Some(identity))) = open() else {
        return false;
    };
    store.store(&identity).expect("store the identity");
    assert_eq!(open().expect("reload").1, Some(identity));
    true
}

fn build_replica_metadata_seeds() -> Vec<Vec<u8>> {
    let mut identity = Identity::for_new_replica_set("data");
    identity.begin_generation(ID, &[], "boot".into());
    let mut file = json!(identity);
    file["schema"] = 4.into();
    file["directories"] = json!([{"id": ID, "name": "data", "set": ID, "state": "current"}]);
    file["placement"] = json!({"directory": ID, "revision": 2, "durable": {ID.to_string(): 1}});
    serialize_json_seeds([file])
}

fn fuzz_witness_record(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    let _ = WitnessedCluster::load(&scratch.write("record", input));
    let path = scratch.write("record", append_checksum_line(input));
    let Ok(record) = WitnessedCluster::load(&path) else {
        return false;
    };
    let claim = from_json(json!({"Claim": {"by": 1, "lineage": [ID], "next": uuid::Uuid::max()}}));
    record.handle_request(ID, &claim).expect("write the record");
    let reloaded = WitnessedCluster::load(&path).expect("reload the record");
    let query = |record: &WitnessedCluster| record.handle_request(ID, &WitnessRequest::Query).ok();
    assert_eq!(query(&reloaded), query(&record));
    true
}

fn build_witness_record_seeds() -> Vec<Vec<u8>> {
    let record = json!({"generation": ID, "primary": 0, "in_sync": [0, 1], "version": 1});
    let memory = json!({"incarnation": ID, "modules": {ID.to_string(): record}});
    serialize_json_seeds([json!({"schema": 1, "keys": [ID], "memory": memory})])
}

fn fuzz_key_file(input: &[u8]) -> bool {
    let Ok(ring) = KeyRing::load(&Scratch::new().write("key", input)) else {
        return false;
    };
    assert!((1..=limits::MAX_KEYS).contains(&ring.iter().count()));
    assert!(ring.iter().all(|key| ring.find(&key.id) == Some(key)));
    true
}

fn build_key_file_seeds() -> Vec<Vec<u8>> {
    let key = |digit: &str| format!("{} {}\n", digit.repeat(32), digit.repeat(64));
    vec![format!("understudy-keys 1\n# comment\n{}{}", key("1"), key("a")).into_bytes()]
}

/// Whatever the witness's record of rotations contains, it must accept exactly the keys that are
/// stored next.
fn fuzz_rotated_keys(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    scratch.write("rotated-keys", input);
    let Ok(mut store) = RotationStore::open(scratch.path()) else {
        return false;
    };
    let file =
        KeyRing::load(&scratch.write("key", &build_key_file_seeds()[0])).expect("a key file");
    store.find_accepted_keys(&file);
    let remaining = KeyRing::new(file.iter().take(1).cloned().collect()).expect("one key");
    store.store(&file, &remaining).expect("store the keys");
    let reopened = RotationStore::open(scratch.path()).expect("read the stored keys");
    let accepted = reopened.find_accepted_keys(&file).expect("the stored key");
    assert!(accepted.iter().eq(remaining.iter()));
    true
}

fn build_rotated_keys_seeds() -> Vec<Vec<u8>> {
    let id = "11111111-1111-1111-1111-111111111111";
    let added = format!("{} {}", "2".repeat(32), "2".repeat(64));
    let rotation = json!({"file_keys": [id], "retired": [id], "added": [added]});
    serialize_json_seeds([json!({"schema": 1, "rotations": [rotation]})])
}

/// The journal is in a replicated directory, and root renames the paths that it names. None of them
/// may lead out of its directory.
fn fuzz_restore_journal(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    scratch.write(format!("{RESTORE_DIR}/journal.json"), input);
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    std::fs::set_permissions(scratch.path().join(RESTORE_DIR), private)
        .expect("protect the work area");
    let Ok(journal) = Journal::peek(scratch.path()) else {
        return false;
    };
    for operation in journal
        .restores
        .iter()
        .chain(&journal.undos)
        .chain(&journal.pending)
    {
        assert_eq!(
            operation.list_preserved_paths().len(),
            operation.targets.len()
        );
        for target in &operation.targets {
            let mut parts = target.path.components();
            assert!(parts.all(|part| matches!(part, Component::Normal(_))));
            assert!(!target.path.starts_with(".understudy"));
        }
    }
    true
}

fn build_restore_journal_seeds() -> Vec<Vec<u8>> {
    let operation = json!({
        "is_undo": false, "source": "/backup", "time": "2026-01-01T00:00:00Z", "incoming": 1,
        "outgoing": 2, "phase": "installing", "targets": [{"root": "/data", "path": "a/b"}],
    });
    serialize_json_seeds([json!({
        "schema": 1, "last_slot": 2, "pending": operation, "restores": [operation], "undos": [],
    })])
}

/// A record of `unguard` must never apply to a directory that the module does not have.
fn fuzz_edit_record(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    scratch.write("unguarded/pg.json", input);
    let record = EditRecord::load(scratch.path(), "pg", &[]);
    assert!(!matches!(record, Ok(Some(_))));
    if let Ok(record) = serde_json::from_slice::<EditRecord>(input) {
        // This parses the recorded identities, and only reads from the recorded paths.
        record.find_lost_identity();
    }
    record.is_ok()
}

fn build_edit_record_seeds() -> Vec<Vec<u8>> {
    let identity = String::from_utf8_lossy(&build_replica_metadata_seeds()[0]).into_owned();
    let directory = json!({"path": "/nonexistent", "filesystem": 1, "identity": identity});
    serialize_json_seeds([json!({"schema": 1, "since": [1, 2], "directories": [directory]})])
}

/// Whatever a module's event log contains, an event that is appended must be readable.
fn fuzz_event_log(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    let path = scratch.write("pg.log", input);
    let log = EventLog::open(&path, "node1", "pg", 1 << 20, 1).expect("open the log");
    let event = LogEvent {
        kind: cluster_api::events::EventKind::State,
        state: Some(State::Prim),
        reason: "appended".into(),
        reason_code: ReasonCode::InSync.into(),
        consequence: String::new(),
    };
    let seq = log.append(event);
    assert!(log.flush(), "timed out writing the event");
    let entries = events::read_log_tail(&path, 2).expect("read the log");
    let last = entries.last().expect("the appended event");
    assert_eq!((last.seq, last.reason.as_str()), (seq, "appended"));
    entries.len() == 2
}

fn build_event_log_seeds() -> Vec<Vec<u8>> {
    serialize_json_seeds([json!({
        "schema": 1, "seq": 1_844_674_407_370_955_161_u64, "time": "2026-01-01T00:00:00Z",
        "node": "node1", "module": "pg", "kind": "state", "reason": "a", "reason_code": "b",
    })])
}

/// The small JSON and TOML files without a checksum. Each input is tried as all of them.
fn fuzz_state_files(input: &[u8]) -> bool {
    let scratch = Scratch::new();
    let file = scratch.write("users.toml", input);
    let users = Users::load(scratch.path()).ok();
    let start = StartRecord::read(&file);
    let addresses = vip::manager::read_held_addresses_file(&file);
    if let Some(users) = &users {
        users.store(scratch.path()).expect("store the users");
        assert!(Users::load(scratch.path()).is_ok_and(|again| again == *users));
    }

    let (registry, replica) = (Registry::new(scratch.path()), Path::new("/data"));
    scratch.write(registry.record_file_path(replica), input);

    // A conflict copy may be the only copy of its data, so it must be listed in any case.
    scratch.write("conflicts/1/manifest.json", input);
    let copies = fsrepl::preserve::conflict_copy::list_copies_for_display(open_dir(scratch.path()))
        .expect("list the conflict copies");
    assert_eq!(copies.len(), 1);

    users.is_some()
        | start.is_ok()
        | addresses.is_ok()
        | registry.lookup(replica).is_ok()
        | check_json_round_trip::<fsrepl::preserve::conflict_copy::Manifest>(input)
        | check_json_round_trip::<DesiredState>(input)
        | check_json_round_trip::<EngineSpec>(input)
}

fn build_state_file_seeds() -> Vec<Vec<u8>> {
    let boot = boot_id().expect("read the boot ID");
    let address = json!({"module": "pg", "ip": "10.0.0.100", "prefix": 24, "interface": "eth0"});
    let mut seeds = serialize_json_seeds([
        json!({"schema": 1, "boot": boot, "launch": "scripts", "leader": null, "started": true}),
        json!({"version": 1, "boot_id": boot, "addresses": [address]}),
        json!({"schema": 1, "name": "data", "dir": "/data", "set": ID}),
        json!({"schema": 1, "started": true, "failover": true, "checks": true}),
        json!({
            "schema": 1, "id": "1", "time": "2026-01-01T00:00:00Z", "reason": "split brain",
            "generation": ID, "files": 1, "directories": 1, "bytes": 1, "renamed_in": ["a"],
        }),
        json!({
            "schema": 3, "module": "pg", "cluster": "demo", "me": 0, "me_serial": 0, "me_name": "a",
            "peer": 1, "peer_name": "b", "peer_addresses": ["10.0.0.2:7400"],
            "replication_addresses": [], "key_file": "/key", "quorum": "none",
            "profile": Profile::LAN, "ack": "memory", "low_latency": false, "transport": "plain",
            "idmap": false, "directories": [{"name": "data", "path": "/data", "exclude": []}],
            "role": {"secondary": {"discard": false}},
        }),
    ]);
    seeds.push(b"number = 1\n[[user]]\nname = \"a\"\nrole = \"admin\"\npassword = \"b\"\n".into());
    seeds
}

/// Fuzzes the `mountinfo` parser. The kernel writes this file, but unprivileged users choose the
/// names in it.
fn fuzz_mount_table(input: &[u8]) -> bool {
    let mounts =
        fsrepl::engine::mount::mountinfo::read_mountinfo(&Scratch::new().write("mountinfo", input));
    let mounts = mounts.expect("malformed lines are skipped");
    assert!(mounts.len() <= input.split(|byte| *byte == b'\n').count());
    !mounts.is_empty()
}

fn build_mount_table_seeds() -> Vec<Vec<u8>> {
    vec![br"36 35 98:0 /a /mnt/b\040c ro,noatime master:1 - fuse.understudy data rw".into()]
}
