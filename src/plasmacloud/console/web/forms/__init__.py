"""The forms of the console. Each is a declaration of its fields, its API request and its equivalent command."""
