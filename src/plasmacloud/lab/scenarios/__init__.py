"""The scenarios that apply to any target with the required traits. `registry.scenarios` lists them."""
