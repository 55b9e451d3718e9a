//! Jobs follow the primary with the real cron, and Certbot renews against a local Pebble.

use super::super::{Machine, Pair};
use super::{MANUAL, wait_until_equal};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// Runs Pebble, which accepts only the challenges that it can fetch from the virtual IP.
const START_AUTHORITY: &str = r#"set -e; cd /root; echo 10.0.0.100 shop.example.org >> /etc/hosts
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=IP:10.0.0.3 \
    -keyout key.pem -out ca.pem
echo '{"pebble": {"listenAddress": "10.0.0.3:14000", "certificate": "/root/ca.pem",
    "privateKey": "/root/key.pem", "httpPort": 80, "tlsPort": 443}}' > pebble.json
systemd-run -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 -E PEBBLE_AUTHZREUSE=0 \
    pebble -config /root/pebble.json > /dev/null
cat ca.pem"#;

/// Each run of the timer renews the certificate, without Certbot's random delay.
const INSTALL: &str = r#"set -e; systemctl disable --now postgresql; update-ca-certificates
printf '\nserver = https://10.0.0.3:14000/dir\nforce-renewal = true\n' >> /etc/letsencrypt/cli.ini
echo 'no-random-sleep-on-renew = true' >> /etc/letsencrypt/cli.ini
systemctl enable --now nginx cron"#;

const PROTECT: &str = "understudy protect nginx --name web --address 10.0.0.100 \
                       --directory /var/www --replace node2 --yes";

const OBTAIN: &str = r#"set -e
certbot certonly --webroot -w /var/www/html -d shop.example.org -n --agree-tos \
    --register-unsafely-without-email --deploy-hook 'systemctl reload nginx'
cat > /etc/nginx/conf.d/shop.conf <<'END'
server {
    listen 443 ssl;
    ssl_certificate /etc/letsencrypt/live/shop.example.org/fullchain.pem;
    ssl_certificate_key /etc/letsencrypt/live/shop.example.org/privkey.pem;
}
END
systemctl reload nginx; understudy align --yes"#;

const READ_SERIAL: &str =
    "openssl s_client -connect 10.0.0.100:443 < /dev/null 2>&1 | openssl x509 -noout -serial";

pub fn renew_certificate(lab: &Arc<Lab>, image: &Path) {
    let mut pair = Pair::set_up_without_module(lab, image);
    let authority = pair.boot_machine(lab, 2);
    let certificate = authority.run_shell_command(START_AUTHORITY);
    for node in &pair.nodes {
        node.run_shell_command(&format!(
            "echo '{certificate}' > /usr/local/share/ca-certificates/pebble.crt\n{INSTALL}"
        ));
    }

    let (_, section) = MANUAL.split_once("### Certbot").unwrap();
    let is_command = |line: &&str| line.starts_with("understudy protect ");
    let command = section.lines().find(is_command).unwrap();
    pair.nodes[0].run_shell_command(&format!("{command} --replace node2 --yes"));
    pair.wait_in_sync(0);
    pair.nodes[0].run_shell_command(OBTAIN);

    let first = authority.wait_for_shell_command(READ_SERIAL);
    let second = renew(&pair.nodes[0], &authority, &first);
    pair.nodes[1]
        .run_shell_command("! systemctl start certbot && ! systemctl is-active certbot.timer");
    wait_until_equal(&pair);

    pair.nodes[0].cut_power();
    assert_eq!(authority.wait_for_shell_command(READ_SERIAL), second);
    renew(&pair.nodes[1], &authority, &second);
}

/// Does what the timer does when it elapses, and returns the serial number that a client then sees.
fn renew(primary: &Machine, client: &Machine, previous: &str) -> String {
    primary.wait_for_shell_command("systemctl is-active certbot.timer");
    primary.run_shell_command("systemctl start certbot");
    client.wait_for_shell_command(&format!("{READ_SERIAL} | grep -v {}", previous.trim()))
}

/// A file in `/etc/cron.d` and a user's crontab, each of which logs its node every minute.
const ADD_JOBS: &str = r#"set -e; install -m 666 /dev/null /var/www/runs
echo '* * * * * root echo system $(hostname) | tee -a /run/lock/runs >> /var/www/runs' \
    > /etc/cron.d/report
echo '* * * * * echo user $(hostname) | tee -a /run/lock/user-runs >> /var/www/runs' |
    crontab -u www-data -
sed -i '1a jobs = ["/etc/cron.d/report", "/var/spool/cron/crontabs/www-data"]' \
    /etc/understudy/modules/web/module.toml
understudy config apply --yes; understudy align --yes"#;

pub fn run_cron(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up_without_module(lab, image);
    for node in &pair.nodes {
        node.run_shell_command("systemctl stop postgresql; systemctl enable --now nginx cron");
    }
    let [one, two] = &pair.nodes;
    one.run_shell_command(PROTECT);
    one.run_shell_command(ADD_JOBS);

    let wait_for_runs = |node: &Machine| {
        for kind in ["system", "user"] {
            node.wait_for_shell_command(&format!("grep '{kind} {}' /var/www/runs", node.name));
        }
    };
    wait_for_runs(one);
    assert_eq!(two.run_shell_command("find /run/lock -name '*runs'"), "");
    wait_until_equal(&pair);

    two.run_shell_command("systemctl stop cron");
    two.wait_for_shell_command("understudy status | grep 'because cron is stopped'");
    two.run_shell_command("systemctl start cron");
    two.wait_for_shell_command("! understudy status | grep 'because cron is stopped'");

    one.run_shell_command("understudy swap web && rm /run/lock/*runs");
    wait_for_runs(two);
    assert_eq!(one.run_shell_command("find /run/lock -name '*runs'"), "");
}
