"""The lab target for whole clusters: three machines that are set up and operated with `plasma cluster`."""
