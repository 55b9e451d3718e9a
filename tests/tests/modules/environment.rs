//! The environment and the arguments that the templates pass to an application.

use crate::rig::{Rig, create_owned_dir, path_as_str};
use crate::{LIMIT, WAIT_TIMEOUT};
use std::fs;
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Regression test: an application of another user got the `HOME` of root.
#[test]
fn application_gets_the_variables_of_its_own_account() {
    run_scenario("module-account", LIMIT, |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let mut rig = Rig::new(&host, "mirror");
        let file = create_owned_dir(&host, "data", "www-data").join("account");
        let script = format!(
            "sh -c 'echo $USER $LOGNAME $HOME > {}; exec sleep 600'",
            path_as_str(&file)
        );
        rig.set_variable("HOME", "/root");
        rig.set_variable("APP_USER", "www-data");
        rig.set_variable("APP_COMMAND", &script);
        rig.run_script("start").assert_success();

        let read_line = || {
            fs::read_to_string(&file)
                .ok()
                .filter(|text| text.ends_with('\n'))
        };
        let account = poll_until_some(WAIT_TIMEOUT, read_line).unwrap();
        assert_eq!(account, "www-data www-data /var/www\n");
        rig.run_script("stop").assert_success();
    });
}
