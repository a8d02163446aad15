"""Transactions: several keys change together, or none does (rule R14)."""
