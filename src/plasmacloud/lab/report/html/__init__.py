"""`report.html`: the whole run on one page that works without a network, a server or JavaScript."""
