# shellcheck shell=sh
# server: bacula-director bacula-director-pgsql bacula-sd bacula-fd bacula-console dbconfig-pgsql postgresql
# client: bacula-console bacula-fd
# unflushed: by default, the storage daemon does not flush a volume at the end of a job
#
# Each item is a file of the client, which is backed up and then restored. The server's own file
# daemon backs up the catalogue.

preconfigure() {
    # The database must run before the director's package creates the catalogue.
    DEBIAN_FRONTEND=noninteractive find /packages -name '*.deb' ! -name 'bacula*' \
        -exec apt-get install -yq --no-install-recommends {} +
}

set_up_server() {
    # The director tells each client to reach the storage daemon by this name.
    echo '127.0.1.1 backup.example.test' >> /etc/hosts
    install -d -o bacula -g bacula -m 750 /srv/backups

    cd /etc/bacula || exit
    sed -i -e '/SDAddress/d' -e 's,/nonexistant/path/to/file/archive/dir,/srv/backups,' bacula-sd.conf
    sed -i -e '/DirAddress/d' -e 's,/nonexistant/path/to/file/archive/dir,/srv/backups,' \
        -e '/^Autochanger/,/^}/s/Address = localhost/Address = backup.example.test/' \
        -e '/^Director/,/^}/s/Password = .*/Password = "console-secret"/' bacula-dir.conf
    sed -i 's/Password = .*/Password = "console-secret"/' bconsole.conf
    cat >> bacula-dir.conf << 'END'
Client {
  Name = client-fd
  Address = 10.0.0.3
  Catalog = MyCatalog
  Password = "client-secret"
}
FileSet {
  Name = Documents
  Include {
    Options {
      signature = MD5
    }
    File = /srv/documents
  }
}
Job {
  Name = BackupDocuments
  JobDefs = DefaultJob
  Client = client-fd
  FileSet = Documents
}
END
    systemctl restart bacula-sd bacula-director
}

set_up_client() {
    mkdir /srv/documents
    sed -i '/FDAddress/d' /etc/bacula/bacula-fd.conf
    cat >> /etc/bacula/bacula-fd.conf << 'END'
Director {
  Name = node1-dir
  Password = "client-secret"
}
END
    systemctl restart bacula-fd

    cat > /etc/bacula/bconsole.conf << 'END'
Director {
  Name = node1-dir
  Address = backup.example.test
  Password = "console-secret"
}
END
}

run_console() {
    # The hosts file stands in for DNS.
    sed -i '/backup.example.test/d' /etc/hosts
    echo "$SERVER backup.example.test" >> /etc/hosts
    echo "$1" | timeout 40 bconsole
}

# Runs a console command that queues a job, and fails unless the job succeeds.
run_job() {
    output=$(run_console "$1")
    echo "$output"
    job=$(echo "$output" | sed -n 's/.*Job queued. JobId=//p')
    [ -n "$job" ]

    if ! run_console "wait jobid=$job" | grep -F 'JobStatus=OK'; then
        run_console "list joblog jobid=$job"
        return 1
    fi
}

write() {
    echo "content $1" > "/srv/documents/item-$1"
    run_job 'run job=BackupDocuments level=Full yes'
    run_job 'run job=BackupCatalog yes'
    rm "/srv/documents/item-$1"
}

verify() {
    restored=$(mktemp -d)
    run_job "restore client=client-fd file=/srv/documents/item-$1 where=$restored current done yes"
    grep -x "content $1" "$restored/srv/documents/item-$1"
}
