# The script 'build' beside this file prepares the files, and defines the macros that begin with "pulsar".
Name: pulsarfs
Version: %{pulsar_version}
Release: %{pulsar_release}
Summary: %{pulsar_summary}
License: MIT OR Apache-2.0
%{?pulsar_homepage:URL: %{pulsar_homepage}}
Requires: util-linux
Requires(pre): grep, sed
Requires(post): coreutils, grep
Requires(postun): coreutils
Suggests: criu, curl, iproute, iptables, logrotate, nfs-ganesha, nfs-ganesha-vfs, samba

%description
%{pulsar_description}

%install
cp -a '%{pulsar_work}/root/.' '%{buildroot}'

# The first argument of each script counts the versions that are installed when the script's step ends.
%pre
%include %{pulsar_work}/steps
check_upgrade

%post
%include %{pulsar_work}/steps
keep_updatedb_out
[ "$1" != 1 ] || replace_own_installation
use_new_program

%triggerin -- plocate, mlocate
%include %{pulsar_work}/steps
keep_updatedb_out

%preun
%include %{pulsar_work}/steps
[ "$1" != 0 ] || stop_node

%postun
%include %{pulsar_work}/steps
[ "$1" != 0 ] || disable_units ''
reload_units

%files
%config(noreplace) /etc/logrotate.d/pulsarfs
%dir /etc/needrestart
%dir /etc/needrestart/conf.d
%config(noreplace) /etc/needrestart/conf.d/pulsarfs.conf
/usr/sbin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion
/usr/share/fish
/usr/share/zsh
%doc /usr/share/doc/pulsarfs
%doc /usr/share/man/man8/*
%license /usr/share/licenses/pulsarfs
