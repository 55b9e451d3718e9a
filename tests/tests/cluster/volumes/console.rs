//! The console's storage page: conflict copies, backups and volumes.

use super::*;
use crate::SCENARIO_TIMEOUT;
use testbed::SlowSuite;
use tests::browser::Browser;
use tests::lab::run_scenario;

const SLOW: SlowSuite = SlowSuite {
    name: "the console's storage page",
    files: &[],
};

#[test]
fn console_deletes_a_conflict_copy_schedules_backups_and_shows_volumes() {
    if !SLOW.should_run() {
        return;
    }
    run_scenario("v-console", 3 * SCENARIO_TIMEOUT, |lab| {
        let site = create_site(lab, Setup::DEFAULT);
        let [a, b] = &site.nodes;
        fs::write(b.backing_dir().join("old"), "replaced").unwrap();
        run(a, &format!("promote {MODULE} --accept first --replace b"));
        site.wait_in_sync_with_primary(0);
        let browser = Browser::open_as_root(&site, 0);
        browser.click(&format!("//main//a[.='{MODULE}']"));
        browser.click("//a[.='Storage']");
        browser.click("//section[h3='b']//button[.='Delete conflict copy']");
        browser.confirm("Delete permanently");
        browser.expect_element("//section[h3='b'][p='No conflict copies on this node.']");

        run(a, &format!("stop {MODULE}"));
        site.move_directory_into_volume("--size 64MiB");
        browser.expect_element("//tr[td='data'][td='64.0 MiB, thick'][contains(., ' free')]");

        browser.click("//a[.='Configure the schedule']");
        browser.click("//button[.='Schedule backups']");
        browser.fill_field("Schedule", "*/5 * * * * *");
        browser.click("//textarea");
        browser.send_keys("/bin/sh\n-c\nls -R $UNDERSTUDY_BACKUP_PATHS");
        browser.click("//button[.='Review the plan']");
        browser.confirm("Apply");
        browser.expect_applied_change();
        browser.click("//a[.='Storage']");
        browser.expect_element("//dt[.='Last backup']/following-sibling::dd[1]/time");
        browser.assert_accessible_and_fits_phone("storage");

        browser.click("//a[.='Configure the schedule']");
        browser.click("//section[header/h2='Scheduled backup']//button[.='Remove']");
        browser.confirm("Apply");
        browser.expect_element("//button[.='Schedule backups']");
        browser.expect_applied_change();
        let file = b.config_file(&format!("modules/{MODULE}/module.toml"));
        assert!(!fs::read_to_string(file).unwrap().contains("[backup]"));
    });
}
