"""The request-response operations of `Cloud`, by subject.

Each operation is one API request, which a `Transport` sends to a server or serves in this process. A command
that needs only one request states it itself, with `CloudSettings.call`.
Modules that few commands need are imported inside the methods, so that the other commands start quickly.
"""
