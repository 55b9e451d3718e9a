//! The shared functions keep the files that a module has not created.

use crate::LIMIT;
use crate::rig::Rig;
use tests::lab::run_scenario;

/// Regression test: both directories were removed with their contents.
#[test]
fn directories_of_other_users_are_set_aside() {
    run_scenario("module-set-aside", LIMIT, |lab| {
        let host = lab.start_host("a");
        let mut rig = Rig::new(&host, "service");
        rig.set_variable("APP_RUN", "/run/shop");
        let script = r#". "$(dirname "$0")/lib.sh"
            set -e
            for directory in /run/shop /run/lock/shop; do
                install -d -o nobody $directory
                echo kept > $directory/file
            done
            prepare_run_directory
            claim_directory root 755 /run/lock/shop
            [ ! -e /run/shop/file ]
            [ ! -e /run/lock/shop/file ]
            cat /run/shop.kept-*/shop/file /run/lock/shop.kept-*/shop/file"#;
        rig.write_stub(&host.dir.join("module/claim"), script);

        rig.run_script("claim")
            .assert_success()
            .assert_contains("kept\nkept\n");
    });
}
