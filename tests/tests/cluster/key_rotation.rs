//! The procedures for changing the cluster key and the witness key, under client load.

use crate::live_settings::{list_pids, read_generation, report_longest_gap, wait_for_new_session};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Returns the line of the first key in a key file.
fn read_key(file: &Path) -> String {
    let text = fs::read_to_string(file).expect("read the key file");
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.nth(1).expect("a key").to_owned()
}

fn write_keys(file: &Path, keys: &[&str]) {
    let edited = file.with_extension("key~");
    // The copy has the mode of the original.
    fs::copy(file, &edited).expect("copy the key file");
    let text = format!("understudy-keys 1\n{}\n", keys.join("\n"));
    fs::write(&edited, text).expect("write the keys");
    fs::rename(&edited, file).expect("replace the key file");
}

fn generate_key(site: &Site, file: &Path) -> String {
    site.nodes[0].run_cli(["keygen", &file.display().to_string()]);
    read_key(file)
}

/// Changes a key file that both nodes share, and reloads one node after the other.
fn install_keys(site: &Site, file: &Path, keys: &[&str]) {
    write_keys(file, keys);
    for node in &site.nodes {
        let output = node.run_cli(["reload"]);
        assert!(
            output.contains("the new keys take effect now") && !output.contains("not in effect"),
            "{output}"
        );
    }
}

/// The indexes of the two kinds of key in [`Site::keys`].
const CLUSTER: usize = 0;
const WITNESS: usize = 1;

/// Makes the `cluster.toml` of a node name a key file in its own directory, and returns its path.
fn use_local_key_file(site: &Site, index: usize, kind: usize) -> PathBuf {
    let (shared, name) = (
        site.keys[kind].display().to_string(),
        ["cluster.key", "witness.key"][kind],
    );
    let toml = site.nodes[index].host.dir.join("config/cluster.toml");
    let text = fs::read_to_string(&toml).expect("read cluster.toml");
    fs::write(&toml, text.replace(&shared, name)).expect("write cluster.toml");
    toml.with_file_name(name)
}

/// Gives each node its own copy of a key file.
fn separate_key_files(site: &Site, kind: usize) -> [PathBuf; 2] {
    [0, 1].map(|index| {
        let file = use_local_key_file(site, index, kind);
        fs::copy(&site.keys[kind], &file).expect("copy the key");
        file
    })
}

/// Waits until the status of `node` has exactly these warnings about keys, each given by its code
/// and a part of its text.
fn wait_for_key_warnings(node: &Node, expected: &[(&str, &str)]) {
    let mut last = json!(null);
    let found = poll_until_some(REACTION_TIMEOUT, || {
        last = node.send_daemon_request("status", &json!({})).ok()?["conditions"].take();
        let warnings = last
            .as_array()
            .into_iter()
            .flatten()
            .filter(|one| one["node"] == node.name)
            .filter_map(|one| Some((one["code"].as_str()?, one["text"].as_str()?)));
        let warnings: Vec<_> = warnings
            .filter(|(code, _)| code.ends_with("key_mismatch"))
            .collect();
        let mut pairs = warnings.iter().zip(expected);
        let is_expected = pairs.all(|(one, other)| one.0 == other.0 && one.1.contains(other.1));
        (warnings.len() == expected.len() && is_expected).then_some(())
    });
    assert!(found.is_some(), "expected {expected:?}: {last}");
}

/// Regression test: the engines kept the old cluster key, so replication stopped at the secondary's
/// next restart. After a new witness key, a reload left the pair unable to fail over.
#[test]
fn keys_are_rotated_while_the_primary_keeps_running() {
    run_scenario("c-key-rotation", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-key-rotation");
        let pids = list_pids(&site);
        let [cluster_file, witness_file] = site.keys.clone();

        let old = read_key(&cluster_file);
        site.nodes[0].run_cli(["key", "rotate", "--dry-run"]);
        assert_eq!(read_key(&cluster_file), old);
        // An interrupted rotation leaves an additional key behind.
        let unused = generate_key(&site, &lab.dir.join("unused.key"));
        write_keys(&cluster_file, &[&old, &unused]);
        let (code, output) = site.nodes[0].try_run_cli(["key", "rotate"]);
        assert!(code == Some(3) && output.contains("reload"), "{output}");
        install_keys(&site, &cluster_file, &[&old, &unused]);
        for node in &site.nodes {
            report_longest_gap(&clients, "before the rotation");
            let generation = read_generation(&site);
            node.run_cli(["key", "rotate"]);
            // The command returns only after the connection with the old key has been replaced.
            let status = site.nodes[0]
                .query_engine("status")
                .expect("the engine's status");
            assert_eq!(status["reason_code"], "in_sync");
            assert_ne!(read_generation(&site), generation);
            report_longest_gap(&clients, "cluster key rotated");
        }
        let text = fs::read_to_string(&cluster_file).expect("read the key file");
        assert!(!text.contains(&old) && !text.contains(&unused));

        let old = read_key(&cluster_file);
        let new = generate_key(&site, &lab.dir.join("new-cluster.key"));
        let generation = read_generation(&site);
        for keys in [&[&*old, &new][..], &[&new, &old], &[&new]] {
            install_keys(&site, &cluster_file, keys);
            // This needs a request to the other node.
            site.nodes[0].run_cli(["config", "diff"]);
        }
        wait_for_new_session(&site, &generation);

        clients.slow_down();
        let old = read_key(&witness_file);
        let new = generate_key(&site, &lab.dir.join("new-witness.key"));
        let on_witness = site.hub.dir.join("keys/lab.key");
        let install_on_witness = |keys: &[&str]| {
            write_keys(&on_witness, keys);
            let has_loaded_keys = || {
                let mut files = fs::read_dir(site.hub.dir.join("state/witness"))
                    .ok()?
                    .flatten();
                let record = files.find(|file| file.path().extension() == Some("json".as_ref()))?;
                let text = fs::read_to_string(record.path()).ok()?;
                let record: serde_json::Value = serde_json::from_str(text.lines().next()?).ok()?;
                (record["keys"].as_array()?.len() == keys.len()).then_some(())
            };
            assert!(poll_until_some(REACTION_TIMEOUT, has_loaded_keys).is_some());
        };
        install_on_witness(&[&old, &new]);
        install_keys(&site, &witness_file, &[&new]);
        install_on_witness(&[&new]);

        site.wait_in_sync_with_primary(0);
        assert_eq!(list_pids(&site), pids);
        for (index, node) in site.nodes.iter().enumerate() {
            let status = node.send_daemon_request("status", &json!({}));
            let config = &status.expect("the status")["nodes"][index]["config"];
            assert!(config.is_null(), "{config}");
        }

        // The primary's engine needs the new witness key to continue, and the new cluster key to
        // reconnect.
        clients.speed_up(WORK_TIMEOUT);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        let key = read_key(&cluster_file);
        assert_eq!(site.nodes[0].try_run_cli(["key", "rotate"]).0, Some(3));
        assert_eq!(read_key(&cluster_file), key);
        site.boot(1);
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        assert_eq!(list_pids(&site), pids);
        site.power_off(0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}

#[test]
fn failed_rotation_is_completed_from_the_other_node() {
    run_scenario("c-key-resume", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let files = separate_key_files(&site, CLUSTER);
        site.perform_first_start();
        let clients = site.start_clients("c-key-resume");
        let old = read_key(&files[0]);

        // A mount point cannot be replaced by a rename.
        let blocked = files[1].display().to_string();
        site.nodes[1]
            .host
            .run(["mount", "--bind", &blocked, &blocked]);
        let (code, output) = site.nodes[0].try_run_cli(["key", "rotate"]);
        assert!(
            code == Some(1) && output.contains("`understudy key rotate` again"),
            "{output}"
        );
        site.nodes[1].host.run(["umount", &blocked]);
        site.nodes[0].kill_daemon();
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);

        site.nodes[1].run_cli(["key", "rotate"]);
        let texts = files
            .each_ref()
            .map(|file| fs::read_to_string(file).expect("read the keys"));
        assert!(texts[0] == texts[1] && !texts[0].contains(&old));
        assert_eq!(
            texts[0].lines().count(),
            3,
            "a version, a comment and a key"
        );
        site.nodes[0].run_cli(["config", "apply"]);

        site.power_off(1);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        site.boot(1);
        // Booting a host writes its initial cluster.toml again.
        use_local_key_file(&site, 1, CLUSTER);
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        site.power_off(0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}

/// Regression test: a node or a witness with another key was only reported as unreachable.
#[test]
fn status_names_a_key_mismatch() {
    run_scenario("c-key-mismatch", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let files = [CLUSTER, WITNESS].map(|kind| separate_key_files(&site, kind));
        site.perform_first_start();
        let clients = site.start_clients("c-key-mismatch");
        let [a, b] = &site.nodes;
        let other = generate_key(&site, &lab.dir.join("other.key"));
        let [cluster_key, witness_key] = site.keys.each_ref().map(|file| read_key(file));
        let install_on_b = |kind: usize, keys: &[&str]| {
            write_keys(&files[kind][1], keys);
            b.run_cli(["reload"]);
        };

        install_on_b(CLUSTER, &[&other, &cluster_key]);
        wait_for_key_warnings(
            a,
            &[("key_mismatch", "b is running, but uses a cluster key")],
        );
        wait_for_key_warnings(b, &[("key_mismatch", "a is running, but does not accept")]);
        let output = a.try_run_cli(["status"]).1;
        assert!(output.contains("Install the same"), "{output}");
        install_on_b(CLUSTER, &[&cluster_key]);
        install_on_b(WITNESS, &[&other]);
        wait_for_key_warnings(a, &[]);
        wait_for_key_warnings(b, &[("key_mismatch", "does not accept")]);
        install_on_b(WITNESS, &[&witness_key]);
        wait_for_key_warnings(b, &[]);

        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn witness_key_is_rotated_with_one_command() {
    run_scenario("c-key-witness", SCENARIO_TIMEOUT, |lab| {
        const ROTATE: [&str; 3] = ["key", "rotate", "--witness"];
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let files = separate_key_files(&site, WITNESS);
        site.perform_first_start();
        let clients = site.start_clients("c-key-witness");
        clients.slow_down();
        let (pids, generation) = (list_pids(&site), read_generation(&site));
        let (old, on_witness) = (read_key(&files[0]), site.hub.dir.join("keys/lab.key"));
        site.nodes[0].run_cli(["key", "rotate", "--witness", "--dry-run"]);
        site.kill_witness();
        assert_eq!(site.nodes[0].try_run_cli(ROTATE).0, Some(6));
        site.start_witness();
        assert_eq!(read_key(&files[0]), old);

        // Interrupt a rotation before each node's step, and restart the processes that took part.
        for blocked in [0, 1] {
            let path = files[blocked].display().to_string();
            site.nodes[blocked]
                .host
                .run(["mount", "--bind", &path, &path]);
            let (code, output) = site.nodes[0].try_run_cli(ROTATE);
            assert!(
                code == Some(1) && output.contains("--witness` again"),
                "{output}"
            );
            site.nodes[blocked].host.run(["umount", &path]);
            site.kill_witness();
            site.start_witness();
            site.nodes[0].kill_daemon();
            site.nodes[0].start_daemon();
            site.wait_in_sync_with_primary(0);
        }
        let abandoned = read_key(&files[0]);
        assert!(abandoned != old && read_key(&files[1]) == old);

        report_longest_gap(&clients, "before the rotation");
        site.nodes[1].run_cli(ROTATE);
        report_longest_gap(&clients, "witness key rotated");
        let new = read_key(&files[0]);
        assert!(new == read_key(&files[1]) && new != old && new != abandoned);
        assert_eq!(read_key(&on_witness), old);
        assert_eq!(
            (list_pids(&site), read_generation(&site)),
            (pids, generation)
        );

        site.kill_witness();
        site.start_witness();
        for (key, warnings) in [
            (&old, &[("key_mismatch", "")][..]),
            (&new, &[]),
            (&abandoned, &[("key_mismatch", "")]),
            (&new, &[]),
        ] {
            write_keys(&files[1], &[key]);
            site.nodes[1].run_cli(["reload"]);
            wait_for_key_warnings(&site.nodes[1], warnings);
        }

        // First the primary's engine, and then the secondary's daemon, needs the witness's grant.
        site.wait_in_sync_with_primary(0);
        site.nodes[0].wait_lease_holder("quorum", REACTION_TIMEOUT);
        clients.speed_up(WORK_TIMEOUT);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        assert_eq!(site.nodes[0].try_run_cli(ROTATE).0, Some(3));
        site.boot(1);
        use_local_key_file(&site, 1, WITNESS);
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        site.power_off(0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}
