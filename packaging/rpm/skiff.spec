# Packs the files below %%{stage}; see packaging/build.
Name: skiff
Version: %{skiff_version}
Release: 1
Summary: Small Kubernetes in one program
License: %{skiff_license}
Requires: nftables
Recommends: (moby-engine or docker-ce), ca-certificates, diffutils, e2fsprogs, slirp4netns
Suggests: systemd, iptables, (nfs-utils or nfs-kernel-server), xdg-utils

# The program is stripped, and man pages are compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
# The examples' programs run in pods.
%global __requires_exclude_from ^/usr/share/skiff/examples/
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

%description
Runs a cluster on one machine or several: API server, store, controllers,
scheduler, and a node agent that runs pods on Docker. It works with kubectl and
Kubernetes' own manifests.

The package starts nothing. `skiff up` runs a cluster in the foreground, and
`skiff install up` at every boot.

%install
cp -a %{stage}/. %{buildroot}/

%files
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man1/*
%doc /usr/share/doc/skiff
%license /usr/share/licenses/skiff
/usr/share/skiff

%post
if [ -e /usr/local/lib/systemd/system/skiff.service ]; then
    echo "skiff: the copy in /usr/local takes precedence over this package; to hand its clusters over, run:" >&2
    echo "  /usr/bin/skiff uninstall --prefix /usr/local --keep-data" >&2
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    # An upgrade. Pods keep running.
    if [ "$1" -gt 1 ]; then
        systemctl --no-block try-restart skiff.service skiff-server.service skiff-agent.service || :
    fi
fi

%preun
# The program runs only if it has work: a chroot may lack the /proc that it needs.
if [ "$1" = 0 ] && ls /etc/skiff/*.env >/dev/null 2>&1; then
    /usr/bin/skiff uninstall --keep-data
fi
# A cluster that was started in a terminal has pods and mounts, too. A service that is left
# belongs to another copy of Skiff.
if [ "$1" = 0 ] && [ -f /var/lib/skiff/skiff.lock ] && [ -d /proc/self ] &&
    ! ls /etc/skiff/*.env >/dev/null 2>&1; then
    /usr/bin/skiff down --data-dir /var/lib/skiff || echo "skiff: pods of /var/lib/skiff may remain" >&2
fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi
