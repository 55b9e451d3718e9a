//! Actions from Samba's guide to a standalone server and the manuals of its tools.

use super::{Action, Application, Outcome};

pub const SAMBA: Application = Application {
    image: "templates",
    unit: "smbd",
    settings: "--set directory=/srv/share",
    prelude: r#"set_password() { printf '%s\n' $2 $2 | smbpasswd -s -a $1; }
        # smb USER%PASSWORD SHARE COMMAND
        smb() { smbclient -s /dev/null -U $1 //$SERVER/$2 -c "$3"; }
        rpc() { rpcclient -s /dev/null -U anna%secret $SERVER -c "$1"; }
        # add_share NAME PATH
        add_share() { printf '[%s]\npath = %s\nread only = no\n' $1 $2 >> /etc/samba/smb.conf; }
        name_server() { sed -i '/^\[global\]/a server string = Archive' /etc/samba/smb.conf; }"#,
    install: "useradd --uid 4000 anna; useradd --uid 4001 carl; useradd --uid 4002 dora
        sed -i '/^\\[global\\]/a registry shares = yes' /etc/samba/smb.conf
        add_share share /srv/share; add_share archive /srv/share
        install -d -o anna /srv/share; systemctl enable smbd nmbd",
    initialise: "for user in anna carl dora; do set_password $user secret; done
        echo text > /srv/share/public",
    rounds: &[ACTIONS],
};

const ACTIONS: &[Action] = &[
    Action {
        name: "add a user",
        perform: "useradd --uid 4003 bob; set_password bob secret",
        observe: "smb bob%secret share 'get public -'",
        outcome: Outcome::Repeated {
            warnings: &["bob (UID 4003)"],
            command: "useradd --uid 4003 bob",
        },
    },
    Action {
        name: "change a password",
        perform: "set_password carl changed",
        observe: "smb carl%changed share 'get public -'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "disable an account",
        perform: "smbpasswd -d dora",
        observe: "smb dora%secret share ls 2>&1 | grep ACCOUNT_DISABLED",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "set a password policy",
        perform: "pdbedit --account-policy 'min password length' --value 9",
        observe: "rpc getdompwinfo",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "map a group",
        perform: "net groupmap add rid=2001 ntgroup=Office unixgroup=staff type=domain",
        observe: "rpc 'querygroup 2001'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "grant access with an ACL",
        perform: r"install -m 600 -o anna /srv/share/public /srv/share/private
            smbcacls -s /dev/null -U anna%secret //$SERVER/share private \
                --query-security-info 4 --set-security-info 4 \
                --add 'ACL:S-1-22-1-4001:ALLOWED/0/READ'",
        observe: "smb carl%changed share 'get private -'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "restrict the permissions of a share",
        perform: "sharesec archive --replace S-1-1-0:ALLOWED/0/READ",
        observe: "smb anna%secret archive 'put /etc/hostname new' 2>&1 | grep ACCESS_DENIED",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "add a share to the registry",
        perform: "net conf addshare registered /srv/share",
        observe: "smb anna%secret registered 'get public -'",
        outcome: Outcome::Replicated,
    },
    Action {
        name: "share another directory",
        perform: "install -d -o anna /srv/other; add_share other /srv/other
            smbcontrol smbd reload-config",
        observe: "rpc netshareenumall | grep netname | sort | grep .",
        outcome: Outcome::Reverted {
            warnings: &["the share 'other' is in /srv/other"],
            revert: r"sed -i '/^\[other\]/,$d' /etc/samba/smb.conf
                systemctl restart $(ps -o unit= -p $(cat /run/samba/smbd.pid))",
        },
    },
    Action {
        name: "edit smb.conf, and restart with systemd",
        // The module blocks the distribution's unit, which must not disturb the running server.
        perform: r"name_server; server=$(cat /run/samba/smbd.pid)
            systemctl restart smbd || systemctl restart $(ps -o unit= -p $server)",
        observe: "rpc srvinfo | grep -o Archive",
        outcome: Outcome::Repeated {
            warnings: &["/etc/samba/smb.conf"],
            command: "name_server",
        },
    },
];
