"""The checkers that search for violations of the rules, each with the tests of itself."""
