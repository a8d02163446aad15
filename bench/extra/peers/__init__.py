"""The client and member processes of the further systems."""
