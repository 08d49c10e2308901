"""The shell script that changes the keys and the password of a guest after its first boot.

The guest agent runs it at once, and cloud-init runs it as a boot hook. The guest remembers the serial number of the
last change. So each change is applied once, and again after a rollback. A guest that reboots by itself still has the
seed disk of its start, whose lower number cannot bring a removed key back.
"""

import shlex
from typing import Final

from plasmacloud.vmc.model.guest_login import check_password_hash
from plasmacloud.vmc.model.records import CloudInit, LoginChanges
from plasmacloud.vmc.model.user_data import login_user

STILL_BOOTING: Final = 75
"""The exit status while cloud-init could still overwrite the change."""

_SCRIPT: Final = r"""
set -e
umask 077
PATH=$PATH:/usr/sbin:/sbin
stamp=/var/lib/cloud/data/plasma-login
fail() { echo "$1" >&2; exit 1; }

default_user() { # `cloud-init query` knows it only in recent versions, and only after the boot hooks.
  $(sed -n '1s/^#! *//p' "$(command -v cloud-init)") -c 'from cloudinit.util import read_conf_with_confd as read
print(read("/etc/cloud/cloud.cfg")["system_info"]["default_user"]["name"])' 2>/dev/null
}

edit_keys() { # USER KEYS-TO-ADD
  directory=$(getent passwd "$1" | cut -d: -f6)/.ssh
  file=$directory/authorized_keys
  [ -n "$2" ] || [ -f "$file" ] || return 0
  [ ! -L "$directory" ] && [ ! -L "$file" ] || fail "$file is behind a symbolic link"
  [ -d "$directory" ] || install -d -m 700 -o "$1" "$directory"
  draft=$(mktemp "$file.XXXXXX")
  trap 'rm -f "$draft"' EXIT
  [ ! -f "$file" ] || while IFS= read -r line || [ -n "$line" ]; do
    fingerprint=$(printf '%s\n' "$line" | ssh-keygen -lf - 2>/dev/null | cut -d' ' -f2)
    case " $removed " in *" ${fingerprint:-none} "*) ;; *) printf '%s\n' "$line" ;; esac
  done <"$file" >"$draft"
  printf '%s\n' "$2" | while read -r type blob comment; do
    [ -z "$blob" ] || grep -v '^ *#' "$draft" | grep -qF "$blob" || printf '%s\n' "$type $blob $comment" >>"$draft"
  done
  chown "$1:" "$draft"
  sync "$draft"
  mv "$draft" "$file"
  sync "$directory"
  restorecon -R "$directory" 2>/dev/null || true
}

main() {
  [ -d /var/lib/cloud/data ] || fail "cloud-init has never run in the guest"
  applied=$(cat $stamp 2>/dev/null || true)
  [ "$serial" -gt "${applied:-0}" ] || return 0
  [ -n "$at_boot" ] || [ -e /var/lib/cloud/instance/boot-finished ] || exit "$still_booting"
  [ -n "$user" ] || user=$(default_user) || fail "cloud-init does not name a default user"
  [ -z "$removed" ] || command -v ssh-keygen >/dev/null || fail "the guest lacks ssh-keygen"
  if getent passwd "$user" >/dev/null; then
    edit_keys "$user" "$keys"
    [ -z "$removed" ] || edit_keys root "" # cloud-init also lists the keys for root.
    [ "$password_serial" -le "${applied:-0}" ] || printf '%s:%s\n' "$user" "$password" | chpasswd -e
  elif [ -z "$at_boot" ]; then # At the first boot, cloud-init is about to create the user from the same data.
    fail "the guest has no user $user"
  fi
  echo "$serial" >$stamp
}
main </dev/null
"""


def login_script(seed: CloudInit, changes: LoginChanges, *, at_boot: bool) -> str:
    variables = {
        "serial": changes.serial,
        "user": login_user(seed),
        "keys": "\n".join(seed.ssh_keys or ()),
        "removed": " ".join(changes.removed_keys),
        "password_serial": changes.password_serial,
        "password": check_password_hash(seed.password_hash or "") or "*",  # With "!", some sshds refuse keys too.
        "at_boot": "yes" if at_boot else "",
        "still_booting": STILL_BOOTING,
    }
    return "#!/bin/sh\n" + "\n".join(f"{name}={shlex.quote(str(value))}" for name, value in variables.items()) + _SCRIPT
