"""Recording and alerting rules: their files, templates, evaluation and delivery. The placement leader runs them."""
