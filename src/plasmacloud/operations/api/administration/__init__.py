"""The routes that administer the object store, FlareDB, stored backups and Ceph pools."""
