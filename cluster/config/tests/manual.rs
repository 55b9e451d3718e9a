//! Checks the defaults, timings and limits in `docs/configuration.md` against the parser.

use cluster_config::{load_cluster, load_module};
use std::fs;
use std::os::unix::fs::PermissionsExt;

const MANUAL: &str = include_str!("../../../docs/configuration.md");
const CLUSTER: &str = "schema = 1\nname = 'c'\nkey_file = 'k'\n\
    [[node]]\nname = 'a'\naddresses = ['10.0.0.1']\n\
    [[node]]\nname = 'b'\naddresses = ['10.0.0.2']\n\
    [ports]\n[times]\n[fence]\ncommand = ['/bin/true']\n";
const MIRROR: &str = "schema = 1\nkind = 'mirror'\nnodes = ['a', 'b']\n\
    [[replicate]]\ndirectory = '/srv/d'\n\
    [[volume]]\nname = 'v'\nsize = '1GiB'\nmount = '/srv/v'\n\
    [[virtual_ip]]\naddress = '10.0.0.100/24'\n\
    [application]\nrun = ['/bin/true']\n\
    [[check]]\nkind = 'tcp'\nport = 80\n\
    [backup]\nschedule = '@hourly'\ncommand = ['/bin/true']\n";
const FARM: &str = "schema = 1\nkind = 'farm'\nnodes = ['a', 'b']\n\
    [[virtual_ip]]\naddress = '10.0.0.100/24'\n\
    [[load_balancing]]\nprotocol = 'tcp'\nport = 80\n[farm]\n";

/// Loads both files, and returns a description of the settings or of the problems.
fn load(cluster: &str, module: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().expect("create a directory");
    let root = dir.path();
    fs::create_dir_all(root.join("modules/m")).expect("create the module");
    for (path, text) in [
        ("cluster.toml", cluster),
        ("modules/m/module.toml", module),
        ("modules/m/script", "#!/bin/sh\n"),
    ] {
        fs::write(root.join(path), text).expect("write");
        fs::set_permissions(root.join(path), PermissionsExt::from_mode(0o755)).expect("chmod");
    }
    let describe = |problems| format!("{problems:?}");
    let mut cluster = load_cluster(root).map_err(describe)?;
    let mut module = load_module(root, "m", &cluster).map_err(describe)?;
    cluster.digest.clear();
    module.digest.clear();
    Ok(format!("{cluster:?} {module:?}").replace(&*root.to_string_lossy(), ""))
}

/// Adds `line` to the first table with this header, or to the top level for the header `Key`.
fn insert(file: &str, header: &str, line: &str) -> String {
    if header == "Key" {
        return format!("{line}\n{file}");
    }
    assert!(file.contains(header), "the test's file lacks {header}");
    file.replacen(header, &format!("{header}\n{line}"), 1)
}

/// Returns the table's first heading, the key and the cell for each row of `text` that
/// has `column`.
fn read_column<'a>(text: &'a str, column: &str) -> Vec<(&'a str, &'a str, &'a str)> {
    let mut cells = Vec::new();
    for table in text.split("\n\n").filter(|block| block.starts_with('|')) {
        let split = |line: &'a str| line.split('|').skip(1).map(str::trim).collect();
        let rows: Vec<Vec<_>> = table.lines().map(split).collect();
        if let Some(index) = rows[0].iter().position(|heading| *heading == column) {
            let header = rows[0][0].trim_matches('`');
            cells.extend(
                rows[2..]
                    .iter()
                    .map(|row| (header, row[0].trim_matches('`'), row[index])),
            );
        }
    }
    cells
}

#[test]
fn setting_a_key_to_its_documented_default_changes_nothing() {
    let (cluster_text, module_text) = MANUAL.split_once("\n## module.toml").unwrap();
    let scripted = insert(MIRROR, "[[virtual_ip]]", "script = 'script'");
    let mut count = 0;
    for text in [cluster_text, module_text] {
        for (header, key, cell) in read_column(text, "Default") {
            let Some((value, _)) = cell.strip_prefix('`').and_then(|rest| rest.split_once('`'))
            else {
                continue;
            };
            let (module, value) = match (header, key) {
                // This is a pattern, which the unit tests of volumes check.
                ("[[volume]]", "directory") => continue,
                (_, "filesystem") => (MIRROR, format!("'{value}'")),
                (_, "script_timeout") => (scripted.as_str(), value.into()),
                (_, "lost_after") => (FARM, value.replace("degrade", "'1s'")),
                ("[farm]" | "[[load_balancing]]", _) => (FARM, value.replace('N', "80")),
                _ => (MIRROR, value.into()),
            };
            let line = format!("{key} = {value}");
            let explicit = if text == cluster_text {
                load(&insert(CLUSTER, header, &line), module)
            } else {
                load(CLUSTER, &insert(module, header, &line))
            };
            assert_eq!(
                explicit,
                Ok(load(CLUSTER, module).unwrap()),
                "{header} {line}"
            );
            count += 1;
        }
    }
    assert!(count >= 40, "only {count} defaults were found");
    let control = insert(MIRROR, "[[check]]", "fall = 3");
    assert_ne!(load(CLUSTER, &control), load(CLUSTER, MIRROR));
}

#[test]
fn profiles_have_the_documented_timings() {
    let guarantees = include_str!("../../../docs/guarantees.md");
    for profile in ["fast", "lan", "virtual", "wan"] {
        let cluster = insert(CLUSTER, "Key", &format!("profile = '{profile}'"));
        let mut timings = read_column(MANUAL, profile);
        for (key, column) in [
            ("degrade", "Pause when the secondary fails"),
            ("promote", "Detection of a failed primary"),
        ] {
            let rows = read_column(guarantees, column);
            let (.., value) = rows.iter().find(|row| row.1.starts_with(profile)).unwrap();
            timings.push(("[times]", key, value));
        }
        assert!(timings.len() >= 13);
        for (header, key, value) in timings {
            let line = format!("{key} = '{}'", value.replace(' ', ""));
            let explicit = load(&insert(&cluster, header, &line), MIRROR);
            assert_eq!(
                explicit,
                Ok(load(&cluster, MIRROR).unwrap()),
                "{profile}: {line}"
            );
        }
    }
}

#[test]
fn quorum_ports_have_the_documented_defaults() {
    for (keys, address) in [
        (
            "kind = 'witness'\naddress = '10.0.0.9'\nkey_file = 'w'",
            "10.0.0.9:7409",
        ),
        ("kind = 'etcd'\nendpoints = ['10.0.0.9']", "10.0.0.9:2379"),
    ] {
        let settings = load(&format!("{CLUSTER}[quorum]\n{keys}"), MIRROR).unwrap();
        assert!(settings.contains(address), "{settings}");
    }
}

#[track_caller]
fn assert_limit(valid: usize, invalid: usize, load_with: impl Fn(usize) -> Result<String, String>) {
    assert_eq!(load_with(valid).err(), None, "{valid}");
    assert!(load_with(invalid).is_err(), "{invalid} is accepted");
}

/// Repeats `pattern`, with each `#` replaced by the number of the repetition.
fn repeat(count: usize, pattern: &str) -> String {
    (1..=count)
        .map(|number| pattern.replace('#', &number.to_string()))
        .collect()
}

#[test]
fn documented_limits_are_exact() {
    for (valid, invalid, keys) in [
        (400, 399, "degrade = '#ms'"),
        (1300, 1299, "consent_timeout = '300ms'\npromote = '#ms'"),
        (1200, 1199, "promote = '#ms'"),
        (1500, 1499, "suspend_timeout = '#ms'"),
        (4000, 3999, "disk_timeout = '#ms'"),
        (366 * 24, 366 * 24 + 1, "settle = '#h'"),
    ] {
        assert_limit(valid, invalid, |value| {
            load(
                &insert(CLUSTER, "[times]", &keys.replace('#', &value.to_string())),
                MIRROR,
            )
        });
    }
    let fast = insert(CLUSTER, "Key", "profile = 'fast'");
    let volume = format!("{MIRROR}[[volume]]\nname = 'w'\nsize = '#KiB'\n");
    for (valid, invalid, cluster, module, keys) in [
        (300, 299, fast.as_str(), FARM, "lost_after = '#ms'"),
        (400, 399, CLUSTER, FARM, "lost_after = '#ms'"),
        (60, 61, CLUSTER, FARM, "lost_after = '#s'"),
        (100, 101, CLUSTER, FARM, "weights = { a = # }"),
        (1024, 1020, CLUSTER, &volume, ""),
        (16 << 10, 16_380, CLUSTER, &volume, "filesystem = 'ext4'"),
        (300 << 10, 307_196, CLUSTER, &volume, "filesystem = 'xfs'"),
    ] {
        assert_limit(valid, invalid, |value| {
            load(
                cluster,
                &format!("{module}{keys}").replace('#', &value.to_string()),
            )
        });
    }
    assert_limit(64, 65, |length| {
        load(
            &CLUSTER.replace("'c'", &format!("'{}'", "c".repeat(length))),
            MIRROR,
        )
    });
    assert_limit(8, 9, |count| {
        let cluster = CLUSTER.replace("'10.0.0.1'", &repeat(count, "'10.#.0.1',"));
        load(
            &cluster.replace("'10.0.0.2'", &repeat(count, "'10.#.0.2',")),
            MIRROR,
        )
    });
    assert_limit(9, 10, |count| {
        let endpoints = repeat(count, "'10.9.0.#',");
        load(
            &format!("{CLUSTER}[quorum]\nkind = 'etcd'\nendpoints = [{endpoints}]"),
            MIRROR,
        )
    });
    assert_limit(16, 17, |count| {
        let more = repeat(count - 2, "[[replicate]]\ndirectory = '/opt/#'\n");
        load(CLUSTER, &format!("{MIRROR}{more}"))
    });
    let large =
        CLUSTER.to_owned() + &repeat(33, "[[node]]\nname = 'n#'\naddresses = ['10.0.1.#']\n");
    for (valid, invalid) in [(2, 1), (32, 33)] {
        assert_limit(valid, invalid, |count| {
            load(&large, &FARM.replace("'a', 'b'", &repeat(count, "'n#',")))
        });
    }
}
