"""The request-response operations of `Cloud`, by subject.

Each operation is one method. It states the API request, and then the service call that the request's route makes.
Modules that few commands need are imported inside the methods, so that the other commands start quickly.
"""
