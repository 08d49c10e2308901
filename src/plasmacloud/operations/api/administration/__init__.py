"""The routes that administer the object store, FlareDB and Ceph pools."""
