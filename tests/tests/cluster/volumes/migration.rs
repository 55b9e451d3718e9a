//! The move of a directory into a volume causes neither a second primary nor hidden writes.

use super::*;
use crate::SCENARIO_TIMEOUT;
use tests::lab::run_scenario;

const PROMOTE: &str = "promote ledger --accept first";
const RETIRED: &str = "it was moved into a volume";

/// Returns a cluster in sync, and the text of its `module.toml`.
fn start_site(lab: &Arc<Lab>, directories: usize) -> (Site, String) {
    let setup = Setup {
        witness: true,
        directories,
        ..Setup::DEFAULT
    };
    let site = create_site(lab, setup);
    run(&site.nodes[0], PROMOTE);
    site.wait_in_sync_with_primary(0);
    let original = fs::read_to_string(module_file(&site.nodes[0])).expect("read module.toml");
    (site, original)
}

fn stop_and_create_volume(node: &Node) {
    run(node, "stop ledger");
    let dir = node.data[0].display();
    run(
        node,
        &format!("volume create ledger disk --size 16MiB --from {dir}"),
    );
}

/// Checks that neither node serves the old directory with the `original` configuration, and
/// returns the name of the file whose removal the refusal offers.
fn assert_directory_is_retired(site: &Site, original: String) -> String {
    let a = &site.nodes[0];
    run(a, "stop ledger");
    a.edit_module(|_| original);
    let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
    assert!(code == Some(2) && output.contains(RETIRED), "{output}");
    run(a, "config push");
    run(a, "start ledger --no-wait");
    for node in &site.nodes {
        wait_for_text_in_log(node, RETIRED);
        assert_fails(node, "promote ledger --accept outdated", 3, RETIRED);
        assert_eq!(node.application_pid(), None);
    }
    run(a, "stop ledger");
    let file = output
        .split([' ', '/'])
        .find(|word| word.ends_with(".json"));
    file.expect("the refusal names a file").to_owned()
}

#[test]
fn only_directory_moves_when_both_nodes_have_retired_it() {
    run_scenario("v-retire", SCENARIO_TIMEOUT, |lab| {
        let (mut site, original) = start_site(lab, 1);
        let [a, b] = &mut site.nodes;
        run(a, "stop ledger --node b");
        a.wait_phase("Alone", REACTION_TIMEOUT);
        fs::write(a.mounted_dir().join("file"), "old").unwrap();
        stop_and_create_volume(a);
        b.kill_daemon();
        run(a, "reload");
        assert_fails(a, PROMOTE, 3, "b has not retired");
        b.start_daemon();
        assert_fails(a, PROMOTE, 3, "b has not retired");
        assert!(!image_path(a, "disk").exists());
        run(a, "config push");
        assert_fails(
            b,
            &format!("{PROMOTE} --replace a"),
            3,
            "cannot move ledger",
        );
        run(a, PROMOTE);
        site.wait_in_sync_with_primary(0);
        fs::write(site.nodes[0].mounted_dir().join("file"), "new").unwrap();

        let record = assert_directory_is_retired(&site, original);
        for node in &site.nodes {
            fs::remove_file(node.host.dir.join("state/replicas").join(&record)).unwrap();
        }
        run(&site.nodes[0], "start ledger");
        let primary = &site.nodes[site.wait_for_primary()];
        assert_eq!(
            fs::read(primary.mounted_dir().join("file")).unwrap(),
            b"old"
        );
    });
}

#[test]
fn old_configuration_does_not_serve_a_moved_directory() {
    run_scenario("v-revert", SCENARIO_TIMEOUT, |lab| {
        let (site, original) = start_site(lab, 2);
        let a = &site.nodes[0];
        stop_and_create_volume(a);
        let migrated = fs::read_to_string(module_file(a)).unwrap();
        run(a, "config push");
        run(a, "start ledger");
        site.wait_in_sync_with_primary(0);
        fs::write(a.mounted_dir().join("file"), "new").unwrap();

        assert_directory_is_retired(&site, original);
        a.edit_module(|_| migrated);
        run(a, "config apply --yes");
        run(a, "start ledger");
        let primary = &site.nodes[site.wait_for_primary()];
        assert_eq!(
            fs::read(primary.mounted_dir().join("file")).unwrap(),
            b"new"
        );
        site.stop_module_on_both_nodes();
    });
}

#[test]
fn new_volume_is_rolled_back_only_until_its_image_exists() {
    run_scenario("v-rollback", SCENARIO_TIMEOUT, |lab| {
        let (site, original) = start_site(lab, 1);
        let (a, source) = (&site.nodes[0], lab.dir.join("source"));
        fs::create_dir(&source).unwrap();
        let dir = source.display();
        let with_volume = format!(
            "{original}[[volume]]\nname = 'disk'\nsize = '16MiB'\ncopy_from = '{dir}'\n\
             mount = '{dir}'\n"
        );
        fs::write(source.join("large"), vec![1; 17 << 20]).unwrap();
        a.edit_module(|_| with_volume.clone());
        assert_fails(
            a,
            "config apply --yes",
            1,
            "previous configuration is in effect",
        );
        fs::remove_file(source.join("large")).unwrap();
        site.wait_for_primary();

        // The application flushes a write to the volume before a new check fails.
        let wrapper = format!(
            "run = ['/bin/sh', '-c', 'echo new > {dir}/file; sync {dir}/file; exec \"$@\"', 'sh', "
        );
        let check = "[[check]]\nname = 'well'\nkind = 'script'\nscript = 'well'\n\
                     interval = '1s'\ntimeout = '1s'\non_failure = 'log'\n";
        (0..2).for_each(|index| site.set_check_failing(index, true));
        a.edit_module(|_| with_volume.replace("run = [", &wrapper) + check);
        let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
        let read_file = || {
            run_shell(
                &site.nodes[site.wait_for_primary()],
                &format!("cat {dir}/file"),
            )
        };
        assert_eq!(read_file(), "new\n");
        assert!(
            code == Some(1) && output.contains("not rolled back"),
            "{output}"
        );

        a.edit_module(|_| original);
        assert_fails(a, "config apply --yes", 2, "would use the old files");
        a.edit_module(|_| with_volume);
        run(a, "config apply --yes");
        assert_eq!(read_file(), "new\n");
        site.stop_module_on_both_nodes();
    });
}
