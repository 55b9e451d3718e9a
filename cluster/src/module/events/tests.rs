use super::*;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::sync::Arc;

fn build_state_event(text: &str) -> LogEvent {
    let (state, consequence) = (Some(State::Prim), "replies are held".into());
    LogEvent {
        kind: EventKind::State,
        state,
        reason: text.into(),
        reason_code: ReasonCode::Suspended.into(),
        consequence,
    }
}

fn collect_reasons(entries: &[Entry]) -> Vec<&str> {
    entries.iter().map(|entry| entry.reason.as_str()).collect()
}

fn open_log(path: &Path) -> EventLog {
    EventLog::open(path, "node1", "db", 0, 2).unwrap()
}

#[test]
fn entry_records_time_node_cause_and_consequence() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.log");
    open_log(&path).append(build_state_event("node2 is lost"));
    let line: serde_json::Value =
        serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
    assert_eq!(
        (
            &line["schema"],
            &line["seq"],
            &line["node"],
            &line["module"]
        ),
        (&1.into(), &1.into(), &"node1".into(), &"db".into())
    );
    assert_eq!(
        (&line["kind"], &line["state"], &line["reason_code"]),
        (&"state".into(), &"PRIM".into(), &"suspended".into())
    );
    assert_eq!(
        (&line["reason"], &line["consequence"]),
        (&"node2 is lost".into(), &"replies are held".into())
    );
    let time = line["time"].as_str().unwrap();
    assert!(
        humantime::parse_rfc3339(time).is_ok() && time.contains('.'),
        "{time}"
    );
}

#[test]
fn sequence_numbers_continue_after_partially_written_line() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.log");
    open_log(&path).append(build_state_event("one"));
    OpenOptions::new()
        .append(true)
        .open(&path)
        .unwrap()
        .write_all(b"{\"schema\":1,\"seq\":2,\"ti")
        .unwrap();
    let log = open_log(&path);
    assert_eq!(collect_reasons(&log.tail(10).unwrap()), ["one"]);
    assert_eq!(log.append(build_state_event("two")), 2);
    assert!(log.flush());
    assert_eq!(
        collect_reasons(&read_log_tail(&path, 10).unwrap()),
        ["one", "two"]
    );
    assert_eq!(collect_reasons(&open_log(&path).tail(1).unwrap()), ["two"]);
}

#[test]
fn log_opens_after_truncation_at_any_byte() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.log");
    let log = open_log(&path);
    log.append(build_state_event("one"));
    log.append(build_state_event("two"));
    assert!(log.flush());
    let content = fs::read(&path).unwrap();
    for length in 0..=content.len() {
        fs::write(&path, &content[..length]).unwrap();
        let log = open_log(&path);
        let before = log.tail(10).unwrap().len();
        log.append(build_state_event("next"));
        assert!(log.flush());
        let entries = read_log_tail(&path, 10).unwrap();
        assert_eq!(
            (entries.len(), entries.last().unwrap().seq),
            (before + 1, before as u64 + 1),
            "truncated to {length} bytes"
        );
    }
}

#[test]
fn rotation_retains_limited_number_of_files() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.log");
    let log = open_log(&path);
    let text = "x".repeat(1000);
    for _ in 0..300 {
        log.append(build_state_event(&text));
    }
    assert!(log.flush());
    let mut names: Vec<String> = fs::read_dir(temp.path())
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    assert_eq!(names, ["db.log", "db.log.1", "db.log.2"]);
    for name in names {
        assert!(fs::metadata(temp.path().join(name)).unwrap().len() <= limits::MIN_LOG_BYTES);
    }
    let retained = read_log_tail(&path, 1000).unwrap();
    assert!(
        retained.len() < 300
            && retained
                .windows(2)
                .all(|pair| pair[0].seq + 1 == pair[1].seq)
    );
    assert_eq!(retained.last().unwrap().seq, 300);
    assert_eq!(open_log(&path).last_seq(), 300);
    // A reader that is far behind starts at the oldest retained event.
    let far = read_entries_after(&path, 5, 10).unwrap();
    assert_eq!((far.len(), far[0].seq), (10, retained[0].seq));
    let near = read_entries_after(&path, 290, 100).unwrap();
    assert_eq!(
        near.iter().map(|entry| entry.seq).collect::<Vec<_>>(),
        (291..=300).collect::<Vec<_>>()
    );
}

#[test]
fn log_reader_misses_no_events_across_rotations() {
    let temp = tempfile::tempdir().unwrap();
    // Use small files, so that they rotate during the test, and retain enough of them to lose no
    // event.
    let log = Arc::new(EventLog::open(&temp.path().join("db.log"), "node1", "db", 0, 100).unwrap());
    let writer = log.clone();
    let writer_thread = std::thread::spawn(move || {
        for number in 0..3000 {
            writer.append(build_state_event(&number.to_string()));
        }
    });
    let (mut position, mut seen) = (0, Vec::new());
    while position < 3000 {
        for entry in log.wait_for_entries_after(position, 7, Duration::from_secs(60)) {
            position = entry.seq;
            seen.push(entry.seq);
        }
    }
    writer_thread.join().unwrap();
    assert!(seen.iter().copied().eq(1..=3000));
    assert!(
        log.wait_for_entries_after(position, 7, Duration::from_millis(1))
            .is_empty()
    );
}

/// Regression test: a hung disk blocked the module's thread, which prevented the handover.
#[test]
fn events_are_appended_and_read_while_the_file_is_blocked() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.log");
    let log = open_log(&path);
    let blocked = log.writer.lock();
    log.append(build_state_event("one"));
    log.append(build_state_event("two"));
    assert_eq!(collect_reasons(&log.tail(10).unwrap()), ["one", "two"]);
    assert_eq!(
        collect_reasons(&log.wait_for_entries_after(1, 10, Duration::ZERO)),
        ["two"]
    );
    assert!(read_log_tail(&path, 10).unwrap().is_empty());
    drop(blocked);
    drop(log);
    assert_eq!(read_log_tail(&path, 10).unwrap().len(), 2);
}

#[test]
fn long_texts_are_truncated() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.log");
    let log = open_log(&path);
    log.append(build_state_event(&"\u{1}ä".repeat(limits::MAX_EVENT_BYTES)));
    assert!(log.flush());
    assert!(fs::metadata(&path).unwrap().len() < limits::MAX_EVENT_BYTES as u64 * 4);
    assert_eq!(read_log_tail(&path, 1).unwrap().len(), 1);
}

#[test]
fn unknown_event_kinds_are_accepted() {
    let line = concat!(
        r#"{"schema":1,"seq":1,"time":"t","node":"n","module":"m","kind":"new","#,
        r#""reason":"r","reason_code":"c","more":1}"#
    );
    assert_eq!(
        serde_json::from_str::<Entry>(line).unwrap().kind,
        EventKind::Other
    );
}
