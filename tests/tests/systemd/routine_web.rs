//! Performs routine actions from the guides of nginx and Apache on both servers of a farm, and on a
//! single server as the control. They must cause no restart. After a restart, a drain and the loss
//! of a node, a client must see what it sees on the restarted control.

use super::{Machine, Pair, REACTION_TIMEOUT, SLOW, run_with_image};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::engine::poll_until_some;
use tests::lab::Lab;

const VIRTUAL_IP: &str = "10.0.0.100";
const CONTROL_ADDRESS: &str = "10.0.0.3";

/// Functions for the servers. `$UNIT` is also the name of the server's directories.
const SERVER_PRELUDE: &str = r#"
    publish() { mkdir -p "/srv/$1"; echo "$1" > "/srv/$1/index.html"; }
    create_certificate() {
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop.test \
            -keyout /etc/ssl/shop.key -out /etc/ssl/shop.crt
    }
    # This takes longer than two health checks.
    restart_slowly() {
        mkdir /run/systemd/system/$UNIT.service.d
        printf '[Service]\nExecStartPre=sleep 16\n' > /run/systemd/system/$UNIT.service.d/slow.conf
        systemctl daemon-reload; systemctl restart $UNIT
        rm -r /run/systemd/system/$UNIT.service.d; systemctl daemon-reload
    }
    cd /etc/$UNIT"#;

/// Functions for the client, which finds every host name at `$SERVER`.
const CLIENT_PRELUDE: &str = r#"
    get() { curl -sSk --noproxy '*' --max-time 5 --connect-to "::$SERVER:" "$@"; }
    get_code() { get -o /dev/null -w '%{http_code} %{redirect_url}\n' "$@"; }"#;

struct WebServer {
    template: &'static str,
    unit: &'static str,
    actions: &'static [Action],
    /// Admits the health check again, if the actions make the server refuse it.
    admit_check: Option<&'static str>,
}

struct Action {
    name: &'static str,
    /// Runs on each server.
    perform: &'static str,
    /// Runs on the client, and prints the effect.
    observe: &'static str,
    /// A part of that output, which shows that the action has worked on the control.
    effect: &'static str,
}

/// The actions are from nginx's Admin Guide, and from "Controlling nginx" and "How nginx processes
/// a request" in its documentation.
const NGINX: WebServer = WebServer {
    template: "nginx",
    unit: "nginx",
    admit_check: Some(
        "echo 'server { listen 80; server_name 127.0.0.1; return 204; }' > conf.d/check.conf
        nginx -s reload",
    ),
    actions: &[
        Action {
            name: "add a site",
            perform: "publish shop; mkdir shop.d
                echo 'server { listen 80; server_name shop.test; root /srv/shop;
                    include shop.d/*; }' > sites-available/shop
                ln -s ../sites-available/shop sites-enabled/; systemctl reload nginx",
            observe: "get http://shop.test/",
            effect: "shop",
        },
        Action {
            name: "require basic authentication",
            perform: "publish shop/staff; htpasswd -bcs users anna secret
                echo 'location /staff { auth_basic staff; auth_basic_user_file users; }' \
                    > shop.d/staff
                nginx -s reload",
            observe: "get_code http://shop.test/staff/; get -u anna:secret http://shop.test/staff/",
            effect: "401 \nshop/staff",
        },
        Action {
            name: "terminate TLS",
            perform: "create_certificate
                echo 'listen 443 ssl; ssl_certificate /etc/ssl/shop.crt;
                    ssl_certificate_key /etc/ssl/shop.key;' > shop.d/tls
                nginx -s reload",
            observe: "get https://shop.test/",
            effect: "shop",
        },
        Action {
            name: "compress responses",
            perform: "seq 1000 > /srv/shop/list.txt; echo 'gzip_types text/plain;' > shop.d/gzip
                kill -HUP $(cat /run/nginx.pid)",
            observe: "get -I --compressed http://shop.test/list.txt | grep -i ^content-encoding",
            effect: "gzip",
        },
        Action {
            name: "add a caching reverse proxy",
            perform: "publish backend
                echo 'proxy_cache_path /var/lib/nginx/cache keys_zone=shop:1m;
                    server { listen 127.0.0.1:8000; root /srv; }' > conf.d/backend.conf
                echo 'location /backend { proxy_pass http://127.0.0.1:8000; proxy_cache shop;
                    proxy_cache_valid 1h; }' > shop.d/proxy
                systemctl reload nginx",
            observe: "get http://shop.test/backend/",
            effect: "backend",
        },
        Action {
            name: "redirect a moved page",
            perform: "echo 'rewrite ^/old /new permanent;' > shop.d/moved; nginx -s reload",
            observe: "get_code http://shop.test/old",
            effect: "301 http://shop.test/new",
        },
        Action {
            name: "rotate the logs",
            perform: "logrotate --force /etc/logrotate.d/nginx; nginx -s reopen",
            observe: "get_code http://shop.test/",
            effect: "200",
        },
        Action {
            name: "restart the unit",
            perform: "restart_slowly",
            observe: "get_code http://shop.test/",
            effect: "200",
        },
        Action {
            name: "upgrade the executable on the fly",
            perform: r#"old=$(cat /run/nginx.pid)
                cp /usr/sbin/nginx /usr/sbin/nginx.new; mv /usr/sbin/nginx.new /usr/sbin/nginx
                service nginx upgrade
                timeout 60 tail --pid $old -f /dev/null"#,
            observe: "get_code http://shop.test/",
            effect: "200",
        },
        Action {
            name: "drop requests for unknown host names",
            perform: "echo 'server { listen 80 default_server; return 444; }' \
                    > sites-available/default
                systemctl reload nginx",
            observe: "get http://unknown.test/ 2>&1 | grep Empty",
            effect: "Empty reply",
        },
    ],
};

/// The actions are from the Users' Guide and the tutorials in Apache's documentation.
const APACHE: WebServer = WebServer {
    template: "apache",
    unit: "apache2",
    admit_check: None,
    actions: &[
        Action {
            name: "add a virtual host",
            perform: r"publish shop
                printf '%s\n' '<VirtualHost *:80>' 'ServerName shop.test' 'DocumentRoot /srv/shop' \
                    '</VirtualHost>' '<Directory /srv/shop>' 'AllowOverride All' \
                    'Require all granted' '</Directory>' > sites-available/shop.conf
                a2ensite shop; systemctl reload apache2",
            observe: "get http://shop.test/",
            effect: "shop",
        },
        Action {
            name: "require basic authentication, also of the health check",
            perform: r"htpasswd -bcs users anna secret
                printf '%s\n' '<Directory /var/www/html>' 'AuthType Basic' 'AuthName staff' \
                    'AuthUserFile users' 'Require valid-user' '</Directory>' \
                    > conf-available/staff.conf
                a2enconf staff; apachectl graceful",
            observe: "get_code http://staff.test/; get_code -u anna:secret http://staff.test/",
            effect: "401 \n200",
        },
        Action {
            name: "enable TLS",
            perform: r"create_certificate
                printf '%s\n' '<VirtualHost *:443>' 'DocumentRoot /srv/shop' 'SSLEngine on' \
                    'SSLCertificateFile /etc/ssl/shop.crt' \
                    'SSLCertificateKeyFile /etc/ssl/shop.key' '</VirtualHost>' \
                    > sites-available/tls.conf
                a2enmod ssl; a2ensite tls; systemctl restart apache2",
            observe: "get https://shop.test/",
            effect: "shop",
        },
        Action {
            name: "redirect with an .htaccess file",
            perform: r"printf 'RewriteEngine on\nRewriteRule ^old /new [R=301]\n' \
                    > /srv/shop/.htaccess
                a2enmod rewrite; apachectl restart",
            observe: "get_code http://shop.test/old",
            effect: "301 http://shop.test/new",
        },
        Action {
            name: "restrict access by address",
            perform: "publish shop/internal; echo 'Require local' > /srv/shop/internal/.htaccess",
            observe: "get_code http://shop.test/internal/",
            effect: "403",
        },
        Action {
            name: "add a disk cache and its cleaner",
            perform: r"publish shop/cached
                printf 'CacheEnable disk /cached\nCacheHeader on\n' > conf-available/cache.conf
                a2enmod cache_disk; a2enconf cache
                systemctl enable --now apache-htcacheclean; systemctl restart apache2",
            observe: "get -i http://shop.test/cached/index.html | grep -o ^X-Cache:",
            effect: "X-Cache",
        },
        Action {
            name: "rotate the logs",
            perform: "logrotate --force /etc/logrotate.d/apache2",
            observe: "get_code http://shop.test/",
            effect: "200",
        },
        Action {
            name: "pipe a log to rotatelogs, with a stop and a start",
            perform: r#"echo 'GlobalLog "|/usr/bin/rotatelogs /var/log/apache2/all 86400" common' \
                    > conf-available/piped.conf
                a2enconf piped; systemctl stop apache2; apachectl start"#,
            observe: "get_code http://shop.test/",
            effect: "200",
        },
        Action {
            name: "change the processing module and restart the unit",
            perform: r"printf '<Location /mpm>\nSetHandler server-status\n</Location>\n' \
                    > conf-available/mpm.conf
                a2enconf mpm; a2dismod mpm_event; a2enmod mpm_prefork; restart_slowly",
            observe: "get http://shop.test/mpm?auto | grep ^ServerMPM",
            effect: "prefork",
        },
        Action {
            name: "run a CGI program",
            perform: r"printf '#!/bin/sh\necho Content-Type: text/plain; echo; id -un\n' \
                    > /usr/lib/cgi-bin/user
                chmod +x /usr/lib/cgi-bin/user; a2enmod cgi; apachectl graceful",
            observe: "get http://shop.test/cgi-bin/user",
            effect: "www-data",
        },
    ],
};

#[test]
fn nginx_farm_keeps_the_effects_of_routine_administration() {
    if SLOW.should_run() {
        run_with_image("systemd-routine-nginx", "web", |lab, image| {
            administer(lab, image, &NGINX)
        });
    }
}

#[test]
fn apache_farm_keeps_the_effects_of_routine_administration() {
    if SLOW.should_run() {
        run_with_image("systemd-routine-apache", "web", |lab, image| {
            administer(lab, image, &APACHE)
        });
    }
}

/// Regression test: `start` timed out if systemd could not guess the main process.
#[test]
fn apache_starts_and_stops_without_a_main_process() {
    if SLOW.should_run() {
        run_with_image("systemd-apache-pipe", "web", run_without_main_process);
    }
}

/// With a piped log, systemd's guess of the main process fails in most starts, but not in all. The
/// test therefore turns the guess off.
fn run_without_main_process(lab: &Arc<Lab>, image: &Path) {
    let hub = lab.start_host("hub");
    hub.run(["ip", "link", "add", "br0", "type", "bridge"]);
    let mut machine = Machine::connect(lab, &hub, image, 0);
    machine.power_on();
    machine.wait_until_booted();

    let modules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../modules");
    machine.run_shell_command("mkdir /apache");
    for directory in ["apache", "shared"] {
        for entry in fs::read_dir(modules.join(directory)).expect("list the scripts") {
            let entry = entry.expect("list the scripts");
            let target = format!("apache/{}", entry.file_name().display());
            machine.copy_to_root(&entry.path(), &target);
        }
    }

    let run = |commands: &str| {
        machine.run_shell_command(&format!(
            "set -e; cd /apache; export UNDERSTUDY_MODULE=web\n{commands}"
        ))
    };
    run(r#"systemctl stop apache2
        echo 'GlobalLog "|/usr/bin/rotatelogs /var/log/apache2/all 86400" common' \
            > /etc/apache2/conf-enabled/piped.conf
        mkdir /run/systemd/system/apache2.service.d
        printf '[Service]\nGuessMainPID=no\n' > /run/systemd/system/apache2.service.d/guess.conf
        systemctl daemon-reload"#);

    for stop in ["./stop", "UNDERSTUDY_FORCE=1 ./stop"] {
        run("timeout 60 ./start || { systemctl show --property=MainPID,SubState apache2; false; }");
        assert_eq!(
            run("systemctl show --property=MainPID apache2"),
            "MainPID=0\n"
        );
        run("./check-http; timeout 60 ./start | grep 'already running'");

        run(&format!("{stop} | grep 'has stopped'"));
        run("! pgrep --exact --runstates DRST apache2");
    }
}

fn administer(lab: &Arc<Lab>, image: &Path, server: &WebServer) {
    let mut pair = Pair::set_up_without_module(lab, image);
    let control = pair.boot_machine(lab, 2);
    let [one, two] = &pair.nodes;
    let machines = [one, two, &control];

    // The package enables its unit, so the server is running when the module is created.
    for machine in machines {
        machine.run_shell_command(&format!("systemctl enable {}", server.unit));
        machine.reboot();
    }
    create_farm(one, server.template);

    let starts = [one, two].map(count_starts);
    for action in server.actions {
        server.perform(&machines, action.perform);
    }
    for node in [one, two] {
        server.wait_for_health_checks(node);
    }
    if let Some(command) = server.admit_check {
        one.wait_for_shell_command("understudy status --json | grep -F 'refuses the request'");
        server.perform(&machines, command);
    }
    wait_until_ok(one);
    assert_eq!([one, two].map(count_starts), starts, "understudy restarted");

    // Regression test: a change on only one node left the status at OK.
    let file = format!("/etc/{}/forgotten.conf", server.unit);
    two.run_shell_command(&format!("touch {file}; understudy reset web"));
    one.wait_for_shell_command(&format!("understudy status --json | grep -F {file}"));
    two.run_shell_command(&format!("rm {file}; understudy reset web"));
    wait_until_ok(one);

    control.run_shell_command(&format!("systemctl restart {}", server.unit));
    for (node, starts) in [one, two].into_iter().zip(starts) {
        node.run_shell_command(&format!("understudy restart web --node {}", node.name));
        wait_until_ok(node);
        assert!(count_starts(node) > starts);
    }
    server.compare_with_control(&pair, "a restart");

    // The client reaches only the second node, and then only the first.
    one.run_shell_command("understudy drain web --node node1");
    server.compare_with_control(&pair, "a drain");
    one.reboot();
    one.wait_for_shell_command("understudy undrain web --node node1");
    wait_until_ok(one);

    pair.nodes[1].cut_power();
    server.compare_with_control(&pair, "the loss of a node");
}

/// Creates the farm `web` for HTTP and HTTPS, as the template's README says.
fn create_farm(node: &Machine, template: &str) {
    node.wait_for_shell_command("understudy status");
    node.run_shell_command(&format!(
        r#"set -e
        understudy module create web --from {template} --set address={VIRTUAL_IP}/24
        printf '[[load_balancing]]\nname = "tls"\nprotocol = "tcp"\nport = 443\n' \
            >> /etc/understudy/modules/web/module.toml
        understudy config apply --yes
        understudy start web"#
    ));
    wait_until_ok(node);
}

fn wait_until_ok(node: &Machine) {
    node.wait_for_shell_command("understudy status --check");
}

/// Returns the number of times that the script `start` has succeeded on `node`.
fn count_starts(node: &Machine) -> usize {
    let log = node.run_shell_command("understudy log web --lines 1000");
    log.matches(" is ready after ").count()
}

impl WebServer {
    /// Runs `command` on all machines at once, as configuration management would.
    fn perform(&self, machines: &[&Machine], command: &str) {
        let script = format!("set -e; UNIT={}\n{SERVER_PRELUDE}\n{command}", self.unit);
        std::thread::scope(|scope| {
            for machine in machines {
                let script = &script;
                scope.spawn(move || machine.run_shell_command(script));
            }
        });
    }

    /// Waits for more health checks than it takes to restart the server.
    fn wait_for_health_checks(&self, node: &Machine) {
        let count = format!(
            "grep '^127.*curl' /var/log/{}/access.log | wc -l",
            self.unit
        );
        let before = node.run_shell_command(&count);
        node.wait_for_shell_command(&format!("[ $({count}) -ge $(({before} + 3)) ]"));
    }

    fn compare_with_control(&self, pair: &Pair, event: &str) {
        for action in self.actions {
            let expected = observe(pair, CONTROL_ADDRESS, action);
            let has_effect = expected
                .as_ref()
                .is_some_and(|text| text.contains(action.effect));
            assert!(has_effect, "{}, on the control: {expected:?}", action.name);

            let found = observe(pair, VIRTUAL_IP, action);
            assert_eq!(found, expected, "{}, after {event}", action.name);
        }
    }
}

/// Returns the first answer of the server at `address`, which may still be starting or moving.
fn observe(pair: &Pair, address: &str, action: &Action) -> Option<String> {
    let script = format!(
        "set -e; SERVER={address}\n{CLIENT_PRELUDE}\n{}",
        action.observe
    );
    poll_until_some(REACTION_TIMEOUT, || {
        let output = pair.hub.try_run(["sh", "-c", &script]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.success().then_some(text)
    })
}
