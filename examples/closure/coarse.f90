! The coarse solver of burgers.py, with the exported closure.
! Usage: coarse closure.onnx. It reads one initial state per line, and prints the last states.
program coarse
  use, intrinsic :: iso_c_binding
  implicit none
  integer, parameter :: cells = 64, steps = 100
  real(c_double), parameter :: nu = 0.002d0, dt = 0.004d0

  interface  ! to model.c
    type(c_ptr) function model_load(path) bind(c)
      import :: c_ptr, c_char
      character(kind=c_char), intent(in) :: path(*)
    end function
    subroutine model_call(model, cells, u, correction) bind(c)
      import :: c_ptr, c_int, c_float
      type(c_ptr), value :: model
      integer(c_int), value :: cells
      real(c_float), intent(in) :: u(*)
      real(c_float), intent(out) :: correction(*)
    end subroutine
  end interface

  real(c_double), dimension(cells) :: u, right, flux
  real(c_float) :: correction(cells)
  character(len=4096) :: path
  type(c_ptr) :: model
  integer :: step, status

  call get_command_argument(1, path)
  model = model_load(trim(path) // c_null_char)
  do
    read (*, *, iostat=status) u
    if (status /= 0) exit
    do step = 1, steps
      call model_call(model, cells, real(u, c_float), correction)  ! in physical units, like u
      right = cshift(u, 1)
      flux = (u**2 + right**2) / 4 - (nu * cells + max(abs(u), abs(right)) / 2) * (right - u)
      u = u - dt * cells * (flux - cshift(flux, -1)) + correction
    end do
    print '(*(es25.16e3))', u
  end do
end program
