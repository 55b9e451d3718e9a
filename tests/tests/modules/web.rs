//! Tests of the nginx and Apache modules against the real servers.

use crate::LIMIT;
use crate::attacker::Attacker;
use crate::generic::install_fake_systemd;
use crate::rig::{Rig, path_as_str};
use std::fs;
use tests::engine::poll_until_some;
use tests::hosts::Host;
use tests::lab::run_scenario;

fn render_nginx_config(host: &Host) -> String {
    let dir = host.dir.display();
    format!(
        "pid {dir}/nginx.pid;\n\
         error_log {dir}/nginx-error.log;\n\
         worker_processes 2;\n\
         events {{ }}\n\
         http {{\n access_log off;\n\
         client_body_temp_path {dir}/t1; proxy_temp_path {dir}/t2; fastcgi_temp_path {dir}/t3; \
         uwsgi_temp_path {dir}/t4; scgi_temp_path {dir}/t5;\n\
         server {{ listen 127.0.0.1:8080; location / {{ return 200 'hello'; }} location /broken \
         {{ return 503; }} }}\n\
         }}\n"
    )
}

fn render_apache_config(host: &Host) -> String {
    let dir = host.dir.display();
    let modules = ["mpm_event", "authz_core", "dir", "alias"];
    let modules: String = modules
        .iter()
        .map(|m| format!("LoadModule {m}_module /usr/lib/apache2/modules/mod_{m}.so\n"))
        .collect();
    fs::write(host.dir.join("index.html"), "hello").unwrap();
    format!(
        "{modules}ServerRoot {dir}\n\
         ServerName test\n\
         PidFile {dir}/apache.pid\n\
         Mutex file:{dir} default\n\
         ErrorLog {dir}/apache-error.log\n\
         User www-data\n\
         Group www-data\n\
         Listen 127.0.0.1:8080\n\
         DocumentRoot {dir}\n\
         Redirect 503 /broken\n\
         <Directory {dir}>\n\
         Require all granted\n\
         </Directory>\n"
    )
}

fn test_web_server_module(
    template: &'static str,
    process: &'static str,
    configuration: fn(&Host) -> String,
) {
    run_scenario(&format!("module-{template}"), LIMIT, move |lab| {
        let host = lab.start_host("a");
        host.run(["chmod", "755", path_as_str(&host.dir)]);
        let file = host.dir.join("server.conf");
        fs::write(&file, configuration(&host)).unwrap();
        let mut rig = Rig::new(&host, template);
        rig.set_variable("WEB_CONFIG", path_as_str(&file));
        rig.set_variable("CHECK_URL", "http://127.0.0.1:8080/");
        run_start_check_and_stop(&mut rig, process);
        let mut attacker = Attacker::set_up(rig.host, "www-data", process);
        attacker.run_as_other_user("ln -s \"$ROOTS\" /run/lock/apache2");
        attacker.plant_malicious_state_files();
        attacker.assert_attack_failed(&rig.run_script("start").assert_success().text);
        attacker.assert_attack_failed(
            &rig.run_script("stop")
                .assert_success()
                .assert_contains("has stopped")
                .text,
        );
        rig.run_script("start").assert_success();
        attacker.assert_attack_failed(
            &rig.force_stop()
                .assert_success()
                .assert_contains("has stopped")
                .text,
        );
        drop(attacker);
        rig.set_variable("CHECK_SECONDS", "1");
        rig.run_script("start").assert_success();
        rig.send_signal("STOP", &rig.find_pids_by_name(process));
        rig.run_script("check-http")
            .assert_failure()
            .assert_contains("timeout: 1 s");
        rig.force_stop().assert_success();
        rig.assert_not_running(process);
        fs::write(&file, "nonsense\n").unwrap();
        rig.run_script("start")
            .assert_failure()
            .assert_contains("does not accept its configuration");
        rig.assert_not_running(process);
    });
}

fn run_start_check_and_stop(rig: &mut Rig<'_>, process: &str) {
    rig.run_script("check-http").assert_failure();
    rig.run_script("start")
        .assert_success()
        .assert_contains("is ready");
    rig.run_script("check-http").assert_success();
    rig.run_script("start")
        .assert_success()
        .assert_contains("already running");
    rig.set_variable("CHECK_URL", "http://127.0.0.1:8080/broken");
    rig.run_script("check-http")
        .assert_failure()
        .assert_contains("503");
    rig.set_variable("CHECK_URL", "http://127.0.0.1:8080/");
    rig.run_script("stop").assert_success();
    rig.assert_not_running(process);
    rig.run_script("stop")
        .assert_success()
        .assert_contains("is not running");
    // Workers outlive a killed master and keep its port open.
    rig.run_script("start").assert_success();
    let master = *rig.find_pids_by_name(process).iter().min().unwrap();
    rig.send_signal("KILL", &[master]);
    poll_until_some(crate::WAIT_TIMEOUT, || {
        (!rig.find_pids_by_name(process).contains(&master)).then_some(())
    })
    .expect("the master exits");
    rig.run_script("start").assert_success();
    rig.run_script("check-http").assert_success();
    rig.force_stop().assert_success();
    rig.assert_not_running(process);
}

#[test]
fn nginx_start_check_and_stop() {
    test_web_server_module("nginx", "nginx", render_nginx_config);
}

#[test]
fn apache_start_check_and_stop() {
    test_web_server_module("apache", "apache2", render_apache_config);
}

/// Regression test: a certificate that curl did not trust restarted every server of the farm.
#[test]
fn untrusted_certificate_is_a_warning() {
    run_scenario("module-nginx-tls", LIMIT, |lab| {
        let host = lab.start_host("a");
        let dir = host.dir.display();
        let create_certificate = format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
             -keyout {dir}/key -out {dir}/certificate"
        );
        host.run(["sh", "-c", &create_certificate]);
        let tls =
            format!("8080 ssl; ssl_certificate {dir}/certificate; ssl_certificate_key {dir}/key;");
        let file = host.dir.join("server.conf");
        fs::write(&file, render_nginx_config(&host).replace("8080;", &tls)).unwrap();

        let mut rig = Rig::new(&host, "nginx");
        rig.set_variable("WEB_CONFIG", path_as_str(&file));
        rig.set_variable("CHECK_URL", "https://127.0.0.1:8080/");
        rig.run_script("start").assert_success();
        rig.run_script("check-http")
            .assert_success()
            .assert_contains("WARNING")
            .assert_contains("certificate problem");

        rig.run_script("stop").assert_success();
        rig.run_script("check-http").assert_failure();
    });
}

/// Regression test: nginx's recipe against unknown host names restarted every server of the farm.
#[test]
fn closed_connection_is_a_warning() {
    run_scenario("module-nginx-444", LIMIT, |lab| {
        let host = lab.start_host("a");
        let file = host.dir.join("server.conf");
        let configuration = render_nginx_config(&host).replace("200 'hello'", "444");
        fs::write(&file, configuration).unwrap();

        let mut rig = Rig::new(&host, "nginx");
        rig.set_variable("WEB_CONFIG", path_as_str(&file));
        rig.set_variable("CHECK_URL", "http://127.0.0.1:8080/");
        for script in ["start", "check-http"] {
            rig.run_script(script)
                .assert_success()
                .assert_contains("WARNING: nginx responds, but refuses");
        }

        // The check uses wget on a node without curl.
        host.run(["mount", "--bind", "/dev/null", "/usr/bin/curl"]);
        rig.run_script("check-http")
            .assert_success()
            .assert_contains("has closed the connection");

        rig.run_script("stop").assert_success();
        rig.run_script("check-http").assert_failure();
    });
}

/// Regression test: `start` disabled the cleaner of Apache's disk cache, and nothing started it.
#[test]
fn apache_leaves_the_cache_cleaner_enabled() {
    run_scenario("module-apache-cleaner", LIMIT, |lab| {
        let host = lab.start_host("a");
        let file = host.dir.join("server.conf");
        fs::write(&file, render_apache_config(&host)).unwrap();

        let mut rig = Rig::new(&host, "apache");
        let server = format!("exec apache2 -f {} -DFOREGROUND", file.display());
        let cleaner = "apache-htcacheclean.service";
        install_fake_systemd(&rig, &[("apache2.service", &server), (cleaner, "")]);
        rig.set_variable("WEB_CONFIG", path_as_str(&file));
        rig.set_variable("WEB_UNIT", "apache2.service");
        rig.set_variable("CHECK_URL", "http://127.0.0.1:8080/");

        rig.run_script("start")
            .assert_success()
            .assert_contains("disabled apache2.service");
        assert!(rig.stub_state_dir().join("enabled").join(cleaner).exists());
    });
}
