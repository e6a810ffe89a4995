"""The calls of Windows that Python does not offer. Each raises `OSError` if it fails."""

import ctypes
import sys
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPVOID
from typing import Any, Final

assert sys.platform == "win32"

_INVALID_HANDLE: Final = HANDLE(-1).value
_WAIT_FAILED: Final = 0xFFFF_FFFF


class Overlapped(ctypes.Structure):
    """OVERLAPPED, which gives a call its offset in a file."""

    _fields_ = (("status", LPVOID), ("transferred", LPVOID), ("offset", ctypes.c_uint64), ("event", HANDLE))


class SecurityAttributes(ctypes.Structure):
    """SECURITY_ATTRIBUTES."""

    _fields_ = (("size", DWORD), ("descriptor", LPVOID), ("is_inherited", BOOL))


class _BasicLimits(ctypes.Structure):
    _fields_ = (
        ("times", ctypes.c_int64 * 2),
        ("flags", DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("processes", DWORD),
        ("affinity", ctypes.c_size_t),
        ("classes", DWORD * 2),
    )


class JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION."""

    _fields_ = (("basic", _BasicLimits), ("io", ctypes.c_uint64 * 6), ("memory", ctypes.c_size_t * 4))


def _function(name: str, result: type, *arguments: type, library: str = "kernel32") -> Any:  # noqa: ANN401 -- a C function
    failures = (_WAIT_FAILED,) if result is DWORD else (0, None, _INVALID_HANDLE)

    def check(value: int | None, *_: object) -> int | None:
        if value in failures:
            raise ctypes.WinError(ctypes.get_last_error())
        return value

    function = getattr(ctypes.WinDLL(library, use_last_error=True), name)
    function.restype, function.argtypes, function.errcheck = result, arguments, check
    return function


AssignProcessToJobObject: Final = _function("AssignProcessToJobObject", BOOL, HANDLE, HANDLE)
CloseHandle: Final = _function("CloseHandle", BOOL, HANDLE)
CreateFile: Final = _function("CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
CreateJobObject: Final = _function("CreateJobObjectW", HANDLE, LPVOID, LPCWSTR)
CreateMutex: Final = _function("CreateMutexW", HANDLE, LPVOID, BOOL, LPCWSTR)
GetConsoleMode: Final = _function("GetConsoleMode", BOOL, HANDLE, LPVOID)
LockFileEx: Final = _function("LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, LPVOID)
OpenProcess: Final = _function("OpenProcess", HANDLE, DWORD, BOOL, DWORD)
PeekNamedPipe: Final = _function("PeekNamedPipe", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID, LPVOID)
ReadFile: Final = _function("ReadFile", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
ReleaseMutex: Final = _function("ReleaseMutex", BOOL, HANDLE)
SetConsoleMode: Final = _function("SetConsoleMode", BOOL, HANDLE, DWORD)
SetInformationJobObject: Final = _function("SetInformationJobObject", BOOL, HANDLE, ctypes.c_int, LPVOID, DWORD)
WaitForSingleObject: Final = _function("WaitForSingleObject", DWORD, HANDLE, DWORD)
WriteFile: Final = _function("WriteFile", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
ParseSecurityDescriptor: Final = _function(
    "ConvertStringSecurityDescriptorToSecurityDescriptorW", BOOL, LPCWSTR, DWORD, LPVOID, LPVOID, library="advapi32"
)
