//! Secrets stay out of every output and of the files that other users can read, and unsafe scripts
//! are reported without affecting the service.

use crate::backup::{run, wait_until};
use crate::console::{call_api_as_admin, create_user, run_curl, wait_for_user};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tests::cluster::{MODULE, Node, Setup, Site};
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
webhook_body = '{"key": "zqbody", "title": "{title}", "text": "{text}"}'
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

const TALKING_MODULE: &str = r#"schema = 1
kind = "service"
nodes = ["a"]
[application]
run = ["/bin/sh", "-c", "true; echo my login is $LOGIN; exec sleep 3600"]
[variables]
LOGIN = "zqtalker"
"#;

/// Appends the body of one HTTP request to a file beside the script.
const WEBHOOK_RECEIVER: &str = r#"#!/bin/sh
while read -r line && [ ${#line} -gt 1 ]; do
    case $line in [Cc]ontent-[Ll]ength:*) length=$(echo "$line" | tr -dc 0-9) ;; esac
done
head -c "${length:-0}" >> "$0.log"
printf 'HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n'
"#;

fn append(path: &Path, text: &str) {
    fs::write(path, fs::read_to_string(path).unwrap_or_default() + text).expect("write a file");
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("set the mode");
}

fn plant_secrets(node: &Node) {
    let config = node.host.dir.join("config");
    let module = config.join("modules").join(MODULE);
    append(&config.join("cluster.toml"), CLUSTER_SECRETS);
    append(&module.join("module.toml"), MODULE_SECRETS);
    append(&module.join(".env"), "KEY=zqenvironment\n");
    append(&module.join("leak"), LEAKING_SCRIPT);
    set_mode(&module.join("leak"), 0o755);
}

/// Asserts that the user `nobody` finds `secret` in none of the node's files, except in a control.
fn assert_private(node: &Node, secret: &str) {
    let search = r#"cd "$0" && echo "$1" > run/control && chmod 644 run/control
        setpriv --reuid=65534 --regid=65534 --clear-groups grep -rls "$1" config* state run
        rm run/control"#;
    let dir = node.host.dir.display().to_string();
    let found = node.host.run(["sh", "-c", search, &dir, secret]);
    assert_eq!(found, "run/control\n", "on {}", node.name);
}

/// Asserts that `read` eventually returns `message`, and never a secret.
fn assert_masked_in(output: &str, message: &str, read: impl Fn() -> String) {
    let has_message = || {
        let text = read();
        assert!(!text.contains("zq"), "a secret is in {output}: {text}");
        text.contains(message).then_some(())
    };
    let found = poll_until_some(WORK_TIMEOUT, has_message);
    assert!(found.is_some(), "no `{message}` in {output}: {}", read());
}

/// Starts a webhook's receiver on the node's loopback interface. Returns the file with the bodies
/// of the requests.
fn start_webhook_receiver(node: &Node) -> PathBuf {
    let script = node.host.dir.join("receive");
    append(&script, WEBHOOK_RECEIVER);
    set_mode(&script, 0o755);

    let start = "socat TCP-LISTEN:9,bind=127.0.0.1,fork,reuseaddr EXEC:$0 > /dev/null 2>&1 &";
    node.host
        .run(["sh", "-c", start, &script.display().to_string()]);
    script.with_extension("log")
}

/// Regression test: the output of scripts reached the webhook and the logs unchanged.
#[test]
fn planted_secrets_reach_neither_notifications_nor_logs() {
    run_scenario("c-secret-output", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        for node in &site.nodes {
            plant_secrets(node);
        }
        let talker = site.nodes[0].config_file("modules/talker");
        fs::create_dir(&talker).expect("create the module");
        append(&talker.join("module.toml"), TALKING_MODULE);
        let webhook = start_webhook_receiver(&site.nodes[0]);
        site.perform_first_start();

        let [a, b] = &site.nodes;
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        // The key in the body is meant for the receiver.
        let read_webhook = || read(&webhook).replace("zqbody", "");
        let rejected = "rejected: (removed) (removed)";
        assert_masked_in("the webhook", rejected, read_webhook);
        assert_masked_in("the log", rejected, || a.run_cli(["log", MODULE]));
        assert_masked_in("the peer's status", rejected, || {
            b.run_cli(["status", "--json"])
        });

        // A secret is masked from the first time that a script prints it.
        let environment = a.config_file(&format!("modules/{MODULE}/.env"));
        append(&environment, "LOGIN=zqrenewed\nKEY=\n");
        assert_masked_in("the status", "rejected: (removed)”", || {
            a.run_cli(["status", "--json"])
        });

        a.run_cli(["start", "talker"]);
        assert_masked_in("an application's log", "my login is (removed)", || {
            a.run_cli(["log", "talker"])
        });

        // The fence agent fails in the daemon and in the engine.
        site.power_off(1);
        let a = &site.nodes[0];
        let daemon_log = a.host.dir.with_file_name("a-daemon.log");
        let engine_log = a.host.dir.join(format!("run/{MODULE}.engine.log"));
        assert_masked_in("the daemon's log", "refused: (removed)", || {
            read(&daemon_log)
        });
        assert_masked_in("the engine's log", "-p (removed)", || read(&engine_log));

        // Only the copies of the settings have secrets. A certificate may match by chance.
        let search = r#"cd "$0" && grep -rl --exclude='*.pem' zq state run | sort"#;
        let found = a
            .host
            .run(["sh", "-c", search, &a.host.dir.display().to_string()]);
        let is_settings = |file: &str| file.ends_with(".engine.json") || file.contains("applied");
        assert!(found.lines().all(is_settings), "{found}");
        assert_masked_in("the webhook", rejected, read_webhook);
    });
}

/// Regression test: the warning about a drift contained the values, also for every local user.
#[test]
fn settings_of_an_audit_are_compared_but_never_shown() {
    run_scenario("c-secret-audit", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        for node in &site.nodes {
            run(
                node,
                r#"cd $CONFIG/modules/ledger; sed -i '1a audit = "audit"' module.toml
                echo KEY=zqknown > .env; echo "login with zqknown = zq$CONFIG" > .settings
                printf '#!/bin/sh\ncat .settings\n' > audit; chmod 755 audit"#,
            );
        }
        site.perform_first_start();
        let [a, b] = &site.nodes;

        let outputs = "understudy status --json; understudy log --json
            curl -fsSm20 http://127.0.0.1:7480/api/v1/status";
        for node in [a, b] {
            assert_masked_in("the status", "login with (removed).", || run(node, outputs));
        }

        let wait_for_drift = |is_acknowledged: bool| {
            let metric =
                format!(r#"code="drift",level="warning",acknowledged="{is_acknowledged}""#);
            let scrape = "curl -fsSm20 http://127.0.0.1:7480/metrics";
            for node in [a, b] {
                wait_until(node, &format!("{scrape} | grep '{metric}'"));
            }
        };
        assert_masked_in("the response", "drift", || {
            a.run_cli(["acknowledge", "drift", "--json"])
        });
        wait_for_drift(true);

        // The acknowledgement ends with a change of the value. A new primary repeats its audit.
        run(
            b,
            "echo 'login with zqknown = zqnew' > $CONFIG/modules/ledger/.settings
            understudy swap ledger --yes",
        );
        wait_for_drift(false);
    });
}

/// Regression test: the daemon's log quoted the invalid value.
#[test]
fn invalid_module_is_logged_without_its_secrets() {
    run_scenario("c-secret-invalid", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let node = &mut site.nodes[0];
        let module = node.config_file("modules/broken");
        fs::create_dir(&module).expect("create the module");
        let text = "schema = 1\nkind = \"service\"\nnodes = [\"a\"]\n\
                    [application]\nrun = \"/bin/app --password zqinvalid\"\n";
        append(&module.join("module.toml"), text);
        node.start_daemon();

        let log = node.host.dir.with_file_name("a-daemon.log");
        assert_masked_in("the daemon's log", "(removed)", || {
            fs::read_to_string(&log).unwrap_or_default()
        });
    });
}

/// Regression test: the bundle contained the fence agent's arguments, and viewers saw the password
/// in a check's URL.
#[test]
fn planted_secrets_reach_neither_viewers_nor_support_bundles() {
    run_scenario("c-secrets", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        for node in &site.nodes {
            plant_secrets(node);
        }
        site.perform_first_start();
        create_user(&site, 0);
        wait_for_user(&site, 1);
        let base = format!("https://{}:7482/api/v1", site.host_address(2));
        let login = r#"{"name":"vera","password":"long enough"}"#;
        let (_, session) = run_curl(&site.hub, &["-d", login, &format!("{base}/login")]);
        let token = session["token"].as_str().expect("the login succeeds");
        let bearer = format!("Authorization: Bearer {token}");
        // Viewers see the first message in place of `secret`, and admins the second.
        let assert_masked = |site: &Site, secret: &str, [to_viewer, to_admin]: [&str; 2]| {
            let node = &site.nodes[1];
            node.wait_for_status(to_admin, WORK_TIMEOUT, |status| {
                status.to_string().contains(to_admin)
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
        let is_reported = |node: &Node| {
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
        set_mode(&first.join("module.toml"), 0o640);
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

/// Regression test: every user could read `cluster.toml`, the `module.toml` of a new module, and
/// the arguments of the fence agent in the settings file of an engine.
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
            // The mode that `init` used in version 0.1.0.
            set_mode(&file, 0o644);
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
        assert_private(a, "zqsecret");
        assert_private(b, "zqsecret");

        // An editor or a tool replaces the file, with its default mode.
        let file = a.config_file("modules/web/module.toml");
        set_mode(&file, 0o644);
        let is_private = || {
            let mode = file.metadata().ok()?.permissions().mode();
            (mode & 0o077 == 0).then_some(())
        };
        poll_until_some(WORK_TIMEOUT, is_private).expect("the daemon restricts the file");
    });
}

/// Regression test: a `.env` kept the mode 0644.
#[test]
fn environment_file_is_readable_only_by_root_and_the_applications_user() {
    run_scenario("c-private-env", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        site.perform_first_start();
        let a = &site.nodes[0];
        run(
            a,
            r#"understudy module create web --from service --set node=a --set user=daemon \
                --set command='sleep 3600'
            cd $CONFIG; umask 022; mkdir modules/.old.removed
            echo KEY=zqsecret | tee .env modules/{ledger,web,.old.removed}/.env
            echo KEY=zqsecret > open; chmod 666 open; mv open modules/ledger/.env"#,
        );
        let wait_until_private = || {
            wait_until(
                a,
                r#"[ -z "$(find $CONFIG -name .env -type f -perm /o=rw)" ]"#,
            );
            assert_private(a, "zqsecret");
        };
        wait_until_private();

        run(
            a,
            r#"cd $CONFIG/modules
            as_application() { setpriv --reuid=daemon --regid=daemon --clear-groups "$@"; }
            as_application grep zqsecret web/.env
            fails 2 denied as_application grep zqsecret ledger/.env
            fails 2 denied as_application sh -c ': >> web/.env'
            echo public > $LAB/target; chmod 644 $LAB/target; ln -sf $LAB/target ledger/.env"#,
        );

        // Only the mode changes, after the daemon has seen the last edit.
        wait_until(
            a,
            "[ $(stat -c %Z $CONFIG/modules/ledger) -lt $(date -d '3 seconds ago' +%s) ]",
        );
        run(
            a,
            "understudy status --json; chmod 644 $CONFIG/modules/web/.env",
        );
        wait_until_private();
        run(a, "[ $(stat -c %a target) = 644 ]");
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
