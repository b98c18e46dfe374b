"""The methods of the clients, with one class for each subject of the API. `Core` inherits all."""
