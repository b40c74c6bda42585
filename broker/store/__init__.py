"""What is kept, and how much: the SQLite tables, the journal, retained messages and the budgets."""
