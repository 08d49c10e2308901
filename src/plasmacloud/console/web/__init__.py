"""The console's pages, as pure functions from cluster state to HTML. `pages` maps URLs to pages."""
