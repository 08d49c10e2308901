"""Does everybody get in who may, and nobody else, while what identities depend on is away?"""
