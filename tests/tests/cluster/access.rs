//! Secrets stay out of the console and support bundles, and unsafe scripts are reported without
//! affecting the service.

use crate::console::{call_api_as_admin, create_user, run_curl, wait_for_user};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Every secret contains `zq`. The commands print theirs, and fail.
const CLUSTER_SECRETS: &str = r#"
# The password is zqcomment.
[fence]
command = ["/bin/sh", "-c", "echo denied: $0 $1 $2; exit 1", "-p", "zqfence", "--key=zqoption"]
[notify]
command = ["/bin/sh", "-c", "echo refused: $0; exit 1", "zqnotify"]
webhook = "http://127.0.0.1:9/hooks/zqwebhook"
webhook_body = '{"key": "zqbody"}'
mail_server = "smtp://ops:zqmail@127.0.0.1:9"
mail_from = "a@example.com"
mail_to = ["b@example.com"]
"#;

const MODULE_SECRETS: &str = r#"
[[check]]
kind = "http"
url = "http://monitor:zqpassword@127.0.0.1:9/health?key=zqquery"
contains = "zqcontains"
on_failure = "log"
[[check]]
kind = "script"
script = "leak"
on_failure = "log"
[variables]
LOGIN = "zqvariable"
"#;

const LEAKING_SCRIPT: &str =
    "#!/bin/sh\n. \"$(dirname \"$0\")/.env\"\necho \"rejected: $LOGIN $KEY\"\nexit 1\n";

fn append(path: &Path, text: &str) {
    fs::write(path, fs::read_to_string(path).unwrap_or_default() + text).expect("write a file");
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("set the mode");
}

/// Regression test: the bundle contained the fence agent's arguments, and viewers saw the password
/// in a check's URL.
#[test]
fn planted_secrets_reach_neither_viewers_nor_support_bundles() {
    run_scenario("c-secrets", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        for node in &site.nodes {
            let config = node.host.dir.join("config");
            let module = config.join("modules").join(MODULE);
            append(&config.join("cluster.toml"), CLUSTER_SECRETS);
            append(&module.join("module.toml"), MODULE_SECRETS);
            append(&module.join(".env"), "KEY=zqenvironment\n");
            append(&module.join("leak"), LEAKING_SCRIPT);
            set_mode(&module.join("leak"), 0o755);
        }
        site.perform_first_start();
        create_user(&site, 0);
        wait_for_user(&site, 1);
        let base = format!("https://{}:7482/api/v1", site.host_address(2));
        let login = r#"{"name":"vera","password":"long enough"}"#;
        let (_, session) = run_curl(&site.hub, &["-d", login, &format!("{base}/login")]);
        let token = session["token"].as_str().expect("the login succeeds");
        let bearer = format!("Authorization: Bearer {token}");
        // Root sees `secret` in the status. Viewers see the first message without it, and admins
        // the second.
        let assert_masked = |site: &Site, secret: &str, [to_viewer, to_admin]: [&str; 2]| {
            let node = &site.nodes[1];
            node.wait_for_status(secret, WORK_TIMEOUT, |status| {
                status.to_string().contains(secret)
            });
            let get = |url: &str| run_curl(&node.host, &["-H", &bearer, url]).1.to_string();
            let file = lab.dir.join(format!("{secret}.json")).display().to_string();
            node.run_cli(["support", &file]);
            for (text, message) in [
                (
                    ["status", "events", "timeline"]
                        .map(|path| get(&format!("{base}/{path}")))
                        .concat(),
                    to_viewer,
                ),
                (get("http://127.0.0.1:7480/api/v1/status"), to_viewer),
                (
                    call_api_as_admin(site, 1, "status", &[]).to_string(),
                    to_admin,
                ),
                (
                    call_api_as_admin(site, 1, "support", &[]).to_string(),
                    to_admin,
                ),
                (
                    fs::read_to_string(&file).expect("read the bundle"),
                    to_admin,
                ),
            ] {
                assert!(text.contains(message), "no `{message}` in {text}");
                assert!(!text.contains("zq"), "a secret is in {text}");
            }
        };
        assert_masked(
            &site,
            "zqvariable",
            ["[hidden from this user]", "rejected: (removed) (removed)"],
        );
        // Regression test: all users could read the file names in the engine's log.
        let run = site.nodes[0].host.dir.join("run").display().to_string();
        let find = ["find", &run, "-name", "*.log", "-perm", "-o=r"];
        assert_eq!(site.nodes[0].host.run(find), "");
        let tested = call_api_as_admin(&site, 1, "notices", &["-d", "{}"]).to_string();
        assert!(
            tested.contains("refused") && !tested.contains("zq"),
            "{tested}"
        );
        site.power_off(0);
        assert_masked(&site, "zqfence", ["-p (removed)"; 2]);
    });
}

#[test]
fn unsafe_script_is_reported_and_a_copy_into_a_mount_point_corrects_it() {
    run_scenario("c-unsafe-script", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("wait"),
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let configs = [0, 1].map(|index| site.nodes[index].host.dir.join("config"));
        let [first, second] = configs
            .each_ref()
            .map(|dir| dir.join("modules").join(MODULE));
        let mount_point = configs[1].display().to_string();
        site.nodes[1]
            .host
            .run(["mount", "--bind", &mount_point, &mount_point]);
        set_mode(&second.join("well"), 0o777);
        append(&second.join(".env"), "local");
        site.perform_first_start();
        let [a, b] = &site.nodes;
        let is_reported = |node: &tests::cluster::Node| {
            let status = node
                .send_daemon_request("status", &serde_json::json!({}))
                .expect("a status");
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            conditions.any(|one| one["code"] == "unsafe_script" && one["node"] == node.name)
        };
        poll_until_some(WORK_TIMEOUT, || is_reported(b).then_some(())).expect("a warning");
        assert!(!is_reported(a));
        let (code, output) = b.try_run_cli(["config", "check"]);
        assert!(
            code == Some(2) && output.contains("well: it is writable by all users"),
            "{output}"
        );
        a.run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);

        set_mode(&first.join("well"), 0o750);
        set_mode(&second.join("module.toml"), 0o600);
        append(
            &first.join("tls.pem"),
            "x\n-----BEGIN PRIVATE KEY-----\nx\n",
        );
        // A running module could not fail over to a node that lacks the key.
        a.run_cli(["stop", MODULE]);
        let output = a.run_cli(["config", "apply"]);
        for note in ["tls.pem: not sent", "module.toml: installed with mode 0600"] {
            assert!(output.contains(note), "{output}");
        }
        let mode = fs::metadata(second.join("well"))
            .expect("the script exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o750);
        assert!(second.join(".env").exists() && !second.join("tls.pem").exists());
        assert!(configs[1].join(".previous/cluster.toml").exists());
        assert!(!b.try_run_cli(["config", "check"]).1.contains("well"));
    });
}

/// Regression test: every user could read the `module.toml` of a new module, and the arguments of
/// the fence agent in the settings file of an engine.
#[test]
fn passwords_are_in_no_file_that_other_users_can_read() {
    run_scenario("c-private-files", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        for node in &site.nodes {
            let file = node.config_file("cluster.toml");
            append(
                &file,
                "\n[fence]\ncommand = [\"/bin/true\", \"zqsecret\"]\n",
            );
            set_mode(&file, 0o600);
        }
        site.perform_first_start();
        let [a, b] = &site.nodes;
        let command = "env --chdir=. PASSWORD=zqsecret sleep 3600";
        let values = json!({ "node": "b", "user": "nobody", "command": command });
        let new = json!({ "name": "web", "template": "service", "values": values });
        let response = call_api_as_admin(&site, 0, "modules", &["-d", &new.to_string()]);
        assert!(b.config_file("modules/web").exists(), "{response}");
        let setting = format!("command={command}");
        a.run_cli([
            "module", "create", "cli", "--from", "service", "--set", &setting,
        ]);

        b.run_cli(["start", "web"]);
        let find_application = || {
            let found = b.host.try_run(["pgrep", "-u", "nobody", "-x", "sleep"]);
            found.status.success().then_some(())
        };
        poll_until_some(WORK_TIMEOUT, find_application).expect("the application runs as nobody");
        let search = "cd \"$0\" && find config* state run ! -perm -o=r -prune -o -type f \
            -exec grep -l zqsecret {} ';'; test -d run";
        for node in [a, b] {
            let dir = node.host.dir.display().to_string();
            assert_eq!(node.host.run(["sh", "-c", search, &dir]), "");
        }
    });
}

/// Regression test: the error did not say which process kept the daemon from starting.
#[test]
fn daemon_names_the_holder_of_its_port() {
    run_scenario("c-port-holder", SCENARIO_TIMEOUT, |lab| {
        let site = Site::create_without_starting(lab, Setup::default());
        for (node, kind) in site.nodes.iter().zip(["TCP4-LISTEN", "UDP4-RECV"]) {
            // The daemon must not share the port, even though the holder offers that.
            let script = format!(
                "setpriv --reuid=65534 socat -u {kind}:7400,reuseaddr,reuseport /dev/null \
                 > /dev/null 2>&1 & echo $!"
            );
            let pid = node.host.run(["sh", "-c", &script]);
            let is_bound = || {
                node.host
                    .run(["ss", "-ltun"])
                    .contains(":7400 ")
                    .then_some(())
            };
            poll_until_some(WORK_TIMEOUT, is_bound).expect("the port is taken");
            let (code, output) = node.try_run_cli(["daemon"]);
            let holder = format!("held by socat (PID {}, UID 65534)", pid.trim());
            assert!(code == Some(1) && output.contains(&holder), "{output}");
        }
    });
}
