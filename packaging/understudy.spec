# Packages the file tree prepared by `packaging/build` as RPMs. Nothing is compiled here.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: understudy
Version: %{version}
Release: 1
Summary: File replication and failover for two-node clusters
License: Apache-2.0
Recommends: e2fsprogs, nftables, systemd-container
Suggests: ca-certificates, xfsprogs

%description
%(cat %{about})

%package debuginfo
Summary: Debug symbols for understudy
%description debuginfo
Debug symbols for analysing crashes and profiles of understudy.

%install
cp -a %{root}/. %{buildroot}
cp -a %{symbols}/. %{buildroot}

%post -f %{scripts}/after-install
%preun -f %{scripts}/before-removal
%postun
[ "$1" != 0 ] || rm -f /etc/systemd/system/*.d/understudy-guard-*.conf
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%files
%dir /etc/understudy
%dir %attr(0700, root, root) /etc/understudy/witness
/usr/bin/*
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/lib/firewalld/services/*
/usr/share/bash-completion/completions/*
/usr/share/zsh/site-functions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/understudy
%doc /usr/share/man/man?/*
%doc /usr/share/doc/understudy
%license /usr/share/licenses/understudy

%files debuginfo
/usr/lib/debug/.build-id
