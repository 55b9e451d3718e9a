//! Edits under `unguard`, which a start used to undo.

use super::{run, with_witness};
use crate::SCENARIO_TIMEOUT;
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::lab::run_scenario;

const UNGUARD: &str = "understudy stop ledger; understudy unguard ledger";

/// Starts the module, and checks that both nodes have `content` and that node `primary` serves it.
fn start_and_expect(site: &Site, options: &str, primary: usize, content: &str) {
    run(
        &site.nodes[0],
        &format!("understudy start ledger {options}"),
    );
    site.wait_in_sync_with_primary(primary);
    for node in &site.nodes {
        super::wait_until(node, &format!("[ $(cat $DATA/note) = {content} ]"));
    }
    site.wait_in_sync_with_primary(primary);
    run(&site.nodes[0], "understudy verify ledger");
}

#[test]
fn edited_node_becomes_primary() {
    run_scenario("c-edit-file", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(a, &format!("echo original > $DATA/note; {UNGUARD}"));
        // Regression test: the marker that a boot leaves after `guard` counted as an edit.
        run(b, "touch $DATA/.understudy/boot_0");
        start_and_expect(&site, "", 0, "original");
        run(a, "understudy conflicts ledger | grep 'no conflict copies'");

        run(a, UNGUARD);
        run(b, "echo edited > $DATA/note");
        run(
            a,
            "understudy start ledger --dry-run | grep 'the files on b are used'",
        );
        b.reexecute_daemon();
        start_and_expect(&site, "", 1, "edited");
        run(a, "grep -r original $DATA/.understudy/conflicts");

        run(a, &format!("{UNGUARD}; echo first > $DATA/note"));
        run(
            b,
            "echo second > $DATA/note; fails 3 '--source NODE' understudy start ledger",
        );
        start_and_expect(&site, "--source a", 0, "first");
        run(b, "grep -r second $DATA/.understudy/conflicts");

        // A start ends the permission to edit.
        run(a, "understudy stop ledger");
        super::wait_until(a, "! touch $DATA/note");
    });
}

/// Regression test: the edit was older than the stop by its change time, so the nodes stayed
/// different.
#[test]
fn edit_after_the_clock_was_set_back_is_replicated() {
    run_scenario("c-edit-clock", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(a, "echo original > $DATA/note; understudy stop ledger");
        start_and_expect(&site, "", 0, "original");

        // The hosts share the machine's clock. Instead of a step, the edit really precedes the
        // stop, and the record claims that the clock was ahead.
        std::fs::write(b.backing_dir().join("note"), "edited\n").unwrap();
        run(a, UNGUARD);
        run(
            b,
            r#"sed -i 's/"started":/&9/' $CONFIG/../state/unguarded/ledger.json"#,
        );

        run(
            a,
            "fails 3 'the clock was set back' understudy start ledger",
        );
        start_and_expect(&site, "--source b", 1, "edited");
        run(a, "grep -r original $DATA/.understudy/conflicts");
    });
}

/// Regression test: a daemon that had not received a heartbeat yet refused the start, and claimed
/// that its peer was unreachable.
#[test]
fn edits_are_used_before_the_first_heartbeat() {
    run_scenario("c-edit-no-heartbeat", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            times: "startup_wait = \"60s\"",
            ..with_witness()
        };
        let site = Site::start_in_sync(lab, setup);
        let a = &site.nodes[0];
        run(a, &format!("{UNGUARD}; echo edited > $DATA/note"));
        run(
            a,
            "nft 'add table inet silence; add chain inet silence input { type filter hook input \
                priority 0; };
                add rule inet silence input udp dport 7400 drop'",
        );
        a.reexecute_daemon();
        run(
            a,
            "understudy start ledger --dry-run | grep 'the files on a are used'; \
             nft delete table inet silence",
        );
        start_and_expect(&site, "", 0, "edited");
    });
}

#[test]
fn edits_of_an_outdated_copy_are_refused() {
    run_scenario("c-edit-outdated", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        run(
            b,
            "understudy stop ledger --node b; understudy unguard ledger --node b; \
             echo edited > $DATA/note",
        );
        a.wait_phase("Alone", REACTION_TIMEOUT);
        run(
            a,
            "echo newer > $DATA/note; fails 3 'is started on a' understudy start ledger --node b
            understudy stop ledger; fails 3 'a has newer data' understudy start ledger",
        );
        start_and_expect(&site, "--source a", 0, "newer");
        run(b, "grep -r edited $DATA/.understudy/conflicts");
    });
}

#[test]
fn edits_that_replace_or_delete_the_metadata_are_replicated() {
    run_scenario("c-edit-metadata", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                directories: 2,
                ..with_witness()
            },
        );
        let [a, b] = &site.nodes;
        run(a, "echo yesterday > $DATA/note; understudy sync ledger");
        // The engine keeps writing its metadata, and tar exits with 1 if a file changes meanwhile.
        run(
            b,
            "tar -C $DATA -cf archive.tar . || [ $? = 1 ]
            mkdir base; cp -a $DATA/* base; echo base > base/note",
        );
        run(
            a,
            "understudy swap ledger; understudy swap ledger; echo today > $DATA/note",
        );
        site.wait_in_sync_with_primary(0);

        run(a, &format!("{UNGUARD}; tar -C $DATA -xf archive.tar"));
        a.reexecute_daemon();
        start_and_expect(&site, "", 0, "yesterday");
        run(b, "grep -r today $DATA/.understudy/conflicts");

        run(
            b,
            &format!("{UNGUARD}; rsync -a --delete base/ $DATA/; [ ! -e $DATA/.understudy ]"),
        );
        start_and_expect(&site, "", 1, "base");
    });
}

/// Regression test: the record of the previous path was ignored, and the start undid the edit.
#[test]
fn edits_survive_a_change_of_the_path() {
    run_scenario("c-edit-moved", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let [a, b] = &site.nodes;
        run(a, &format!("echo original > $DATA/note; {UNGUARD}"));
        run(b, "echo edited > $DATA/note");
        for node in [a, b] {
            run(node, "mkdir -p moved; mount --bind $DATA moved");
        }
        let (old, new) = (a.data[0].display(), lab.dir.join("moved"));
        a.edit_module(|text| text.replace(&format!("\"{old}\""), &format!("{new:?}")));
        run(a, "understudy config apply --yes; understudy start ledger");
        site.wait_in_sync_with_primary(1);
        for node in [a, b] {
            super::wait_until(node, "[ $(cat moved/note) = edited ]");
        }
        run(a, "understudy stop ledger");
        super::wait_until(a, "! touch moved/note");
    });
}

/// Regression tests: the user kept the metadata directory, and could forge conflict copies in it. A
/// directory of root that the user renamed to `.understudy` was emptied.
#[test]
fn metadata_is_reclaimed_after_a_recursive_chown() {
    run_scenario("c-edit-chown", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let b = &site.nodes[1];
        run(
            b,
            &format!(
                "{UNGUARD}; echo edited > $DATA/note; mkdir -p $DATA/.understudy/conflicts/forged; \
                 chown -R 7 $DATA"
            ),
        );
        b.reexecute_daemon();
        start_and_expect(&site, "", 1, "edited");
        run(
            b,
            "cd b/data/.understudy; [ $(stat -c %u:%a .) = 0:700 ]; \
             [ -d conflicts.*/conflicts/forged ]",
        );

        run(
            b,
            &format!(
                "{UNGUARD}; cd $DATA; mkdir canary; touch canary/secret
            rm -r .understudy; mv canary .understudy"
            ),
        );
        start_and_expect(&site, "", 1, "edited");
        run(b, "[ -f b/data/.understudy/conflicts.*/secret ]");
    });
}
