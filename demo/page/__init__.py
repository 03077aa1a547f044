"""The `/demo` page of `make run`, where visitors can kill a node and start a flash sale."""
